// Channels whose sockets end with a signal.
//
// Closing a channel of grpc-js neither aborts a connection that is being made, nor ends one whose peer hangs. Such a socket
// keeps the process alive. But grpc-js passes each resolved address to `net.connect`, which also takes a signal.
import { type ChannelCredentials, type ChannelOptions, Client, experimental } from "@grpc/grpc-js";

const SIGNAL_OPTION = "gossip-grpc.socket_signal";

for (const scheme of ["dns", "unix"]) {
  experimental.registerResolver(
    `gossip-grpc-${scheme}`,
    class {
      readonly #resolver: experimental.Resolver;
      #isWanted = false;

      constructor(target: experimental.GrpcUri, listener: experimental.ResolverListener, options: ChannelOptions) {
        const addSignal = ({ addresses }: experimental.Endpoint) => ({
          addresses: addresses.map((address) => ({ ...address, signal: options[SIGNAL_OPTION] })),
        });
        const forward: experimental.ResolverListener = (found, ...rest) => {
          // grpc-js would dial a result that arrives after the close, and Node.js ignores a signal that has already aborted.
          if (!this.#isWanted || options[SIGNAL_OPTION].aborted) return true;
          return listener(found.ok ? { ...found, value: found.value.map(addSignal) } : found, ...rest);
        };
        this.#resolver = experimental.createResolver({ ...target, scheme }, forward, options);
      }

      static getDefaultAuthority({ path }: experimental.GrpcUri): string {
        return scheme === "unix" ? "localhost" : path;
      }

      updateResolution(): void {
        this.#isWanted = true;
        this.#resolver.updateResolution();
      }

      destroy(): void {
        this.#isWanted = false;
        this.#resolver.destroy();
      }
    },
  );
}

export function openChannel(
  address: string,
  credentials: ChannelCredentials,
  options: ChannelOptions,
  signal: AbortSignal,
): Client {
  const target = address.startsWith("unix:") ? address : `dns:${address}`;
  return new Client(`gossip-grpc-${target}`, credentials, { ...options, [SIGNAL_OPTION]: signal });
}
