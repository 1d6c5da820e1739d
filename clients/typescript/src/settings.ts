// A client's options, with their defaults from the environment.
import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { hostname } from "node:os";
import { basename } from "node:path";
import { type ChannelCredentials, credentials } from "@grpc/grpc-js";
import { version } from "./gen/version.js";
import { checkOptions } from "./options.js";

/** The paths of PEM files. If one changes, the client moves to a new connection within seconds. */
export interface TlsOptions {
  /** The cluster's CA certificate. Default: the authorities that Node.js trusts. */
  caFile?: string;
  certFile?: string;
  keyFile?: string;
  /** The name in the nodes' certificates. Default: `gossip-grpc` with `caFile`, and otherwise the address's host. */
  serverName?: string;
}

export interface ClientOptions {
  /** One address or several, as `HOST:PORT` or `unix:/PATH`. Default: `GOSSIP_ADDRESS`, or `127.0.0.1:7947`. */
  address?: string | string[];
  /** `false` for plaintext. Default: `GOSSIP_TLS_CA`, `GOSSIP_TLS_CERT`, `GOSSIP_TLS_KEY` and `GOSSIP_TLS_NAME`. */
  tls?: TlsOptions | false;
  /** The bearer token for nodes with an access file. Default: `GOSSIP_TOKEN`. */
  token?: string;
  /** A file with the token, which may be replaced while the client runs. Default: `GOSSIP_TOKEN_FILE`. */
  tokenFile?: string;
  /** Whether the token may be sent to another machine without TLS. Default: `GOSSIP_INSECURE`. */
  insecure?: boolean;
  /** Where this process runs, for its instances and lookups. Default: `GOSSIP_ZONE`, or the node's zone. */
  zone?: string;
  /** The milliseconds that a call may take, with all its retries. Default: 10,000. */
  timeout?: number;
  /** Identifies the client in `gossip-grpc clients`. Default: `PROGRAM@HOST`. */
  name?: string;
  /** Receives failovers and outages. Default: `console`. */
  logger?: { warn(message: string): void };
}

/** What a new connection presents to its node. */
export interface Identity {
  credentials: ChannelCredentials;
  serverName: string | undefined;
  headers: Record<string, string>;
}

/** Validated options. */
export class Settings {
  readonly addresses: string[];
  readonly zone: string;
  readonly timeout: number;
  readonly warn: (message: string) => void;
  readonly #options: ClientOptions;
  #identity: Identity;
  /** Empty at first, because a file may be a pipe, whose one read must go to `loadIdentity`. */
  #files = "";

  constructor(options: ClientOptions) {
    checkOptions(options, "address", "tls", "token", "tokenFile", "insecure", "zone", "timeout", "name", "logger");
    if (options.tls) checkOptions(options.tls, "caFile", "certFile", "keyFile", "serverName");
    const address = options.address ?? readVariable("ADDRESS") ?? "127.0.0.1";
    const tls = options.tls ?? readTlsVariables();
    this.addresses = [address].flat().flatMap((list) => parseAddresses(list, Boolean(tls)));
    if (!this.addresses.length) throw new TypeError("give the address of at least one node");
    this.zone = options.zone ?? readVariable("ZONE") ?? "";
    this.timeout = checkTimeout(options.timeout ?? 10_000);
    this.warn = (message) => (options.logger ?? console).warn(`gossip-grpc: ${message}`);
    const hasToken = options.token !== undefined || options.tokenFile !== undefined;
    const token = hasToken ? {} : { token: readVariable("TOKEN"), tokenFile: readVariable("TOKEN_FILE") };
    this.#options = { ...options, ...token, tls };
    const isInsecure = options.insecure ?? readSwitch("INSECURE");
    const remote = this.addresses.find((one) => !isLocal(one));
    if ((this.#options.token || this.#options.tokenFile) && !tls && remote && isInsecure !== true)
      throw new TypeError(
        `the token would be sent to ${remote} in plaintext; configure TLS with GOSSIP_TLS_CA, or on a trusted network set GOSSIP_INSECURE=on or \`insecure\``,
      );
    this.#identity = loadIdentity(this.#options);
  }

  /** Returns the same object until a file changes, and while one is missing or invalid, as during its replacement. */
  reloadIdentity(): Identity {
    const files = readFiles(this.#options);
    if (files === this.#files) return this.#identity;
    this.#files = files;
    try {
      this.#identity = loadIdentity(this.#options);
    } catch (error) {
      this.warn(`keeping the previous credentials: ${error}`);
    }
    return this.#identity;
  }
}

export function checkTimeout(milliseconds: number): number {
  if (milliseconds > 0 && milliseconds < 2 ** 31) return milliseconds; // a greater timer would fire at once
  throw new RangeError(`the timeout must be between 1 and ${2 ** 31 - 1} milliseconds, not ${milliseconds}`);
}

/** Returns a text that changes with the files. */
function readFiles({ tls, token, tokenFile }: ClientOptions): string {
  const read = (path?: string) => {
    try {
      return path && readFileSync(path, "latin1");
    } catch {
      return ""; // `loadIdentity` reports it
    }
  };
  return [token ? "" : tokenFile, ...(tls ? [tls.caFile, tls.certFile, tls.keyFile] : [])].map(read).join("\0");
}

function loadIdentity({ tls, token, tokenFile, name }: ClientOptions): Identity {
  const program = name ?? `${basename(process.argv[1] ?? "node")}@${hostname()}`;
  const introduction = new URLSearchParams({ name: program.slice(0, 100), library: `gossip-grpc-js/${version}` });
  const headers: Identity["headers"] = { "gossip-client": introduction.toString() };
  const bearer = token || (tokenFile && readFileSync(tokenFile, "utf8").trim());
  if (bearer || tokenFile) {
    if (!/^[!-~]+$/.test(bearer ?? "")) throw new TypeError("the token must be one word of printable ASCII characters");
    headers.authorization = `Bearer ${bearer}`;
  }
  if (!tls) return { credentials: credentials.createInsecure(), serverName: undefined, headers };
  if (!tls.certFile !== !tls.keyFile) throw new TypeError("a client certificate needs both its file and its key file");
  const [ca, key, cert] = [tls.caFile, tls.keyFile, tls.certFile].map((path) => (path ? readFileSync(path) : null));
  try {
    if (ca) new X509Certificate(ca); // Node.js would ignore an invalid one
  } catch {
    throw new TypeError(`${tls.caFile} has no certificate; create one with \`gossip-grpc key ca\``);
  }
  const serverName = tls.serverName ?? (ca ? "gossip-grpc" : undefined);
  return { credentials: credentials.createSsl(ca, key, cert), serverName, headers };
}

function readTlsVariables(): TlsOptions | false {
  const [caFile, certFile, keyFile, serverName] = ["CA", "CERT", "KEY", "NAME"].map((name) =>
    readVariable(`TLS_${name}`),
  );
  if (caFile || certFile) return { caFile, certFile, keyFile, serverName };
  if (!readVariable("CLUSTER_KEY_FILE")) return false;
  throw new TypeError(
    "this client cannot use GOSSIP_CLUSTER_KEY_FILE; set GOSSIP_TLS_CA, and either GOSSIP_TOKEN or GOSSIP_TLS_CERT and GOSSIP_TLS_KEY",
  );
}

// The syntax is that of the Python and Go clients. All three are tested with go/gossip/testdata/environment.json.

function readVariable(name: string): string | undefined {
  return unquote(process.env[`GOSSIP_${name}`] ?? "") || undefined;
}

function readSwitch(name: string): boolean {
  const value = readVariable(name) ?? "off";
  if (/^(off|false|no?|0)$/i.test(value)) return false;
  if (/^(on|true|y|yes|1)$/i.test(value)) return true;
  throw new TypeError(`GOSSIP_${name} is "${value}"; set it to on or off`);
}

/** Resolves no name, because its records may change. */
function isLocal(address: string): boolean {
  return /^(unix:\/|(localhost|127(\.\d{1,3}){3}|\[::1\]):\d+$)/i.test(address);
}

/** `docker run --env-file` passes on the quotes in its file. */
function unquote(text: string): string {
  return text
    .trim()
    .replace(/^(?:"([^"]*)"|'([^']*)'|“([^“]*)”)$/, "$1$2$3")
    .trim();
}

function parseAddresses(list: string, hasTls: boolean): string[] {
  return list
    .split(/[,;\s]+/)
    .map(unquote)
    .filter(Boolean)
    .map((address) => {
      if (/^unix:\//i.test(address)) return `unix:${address.slice("unix:".length)}`;
      if (!hasTls && /^(https|grpcs):\/\//i.test(address))
        throw new TypeError(
          `the address "${address}" asks for TLS, which is not configured; set GOSSIP_TLS_CA or \`tls\`, or remove the scheme`,
        );
      const [, host, port = "7947"] =
        /^(?:(?:https?|grpcs?|tcp):\/\/)?([\w.-]+|\[[\w:.%-]+\])(?::(\d+))?\/?$/i.exec(address) ?? [];
      if (host && Number(port) > 0 && Number(port) < 65_536) return `${host}:${port}`;
      throw new TypeError(`the address "${address}" is not HOST:PORT or unix:/PATH`);
    });
}
