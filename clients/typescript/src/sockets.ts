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

      constructor(target: experimental.GrpcUri, listener: experimental.ResolverListener, options: ChannelOptions) {
        const addSignal = ({ addresses }: experimental.Endpoint) => ({
          addresses: addresses.map((address) => ({ ...address, signal: options[SIGNAL_OPTION] })),
        });
        this.#resolver = experimental.createResolver(
          { ...target, scheme },
          (found, ...rest) => listener(found.ok ? { ...found, value: found.value.map(addSignal) } : found, ...rest),
          options,
        );
      }

      static getDefaultAuthority({ path }: experimental.GrpcUri): string {
        return scheme === "unix" ? "localhost" : path;
      }

      updateResolution(): void {
        this.#resolver.updateResolution();
      }

      destroy(): void {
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
