// Calls the node's client API over the Connect protocol, as curl and other clients do.
// Paths are relative, since a proxy may serve the page below a prefix.

const TOKEN = "gossip-grpc token";

const CALL_TIMEOUT = 15000; // milliseconds
export const NO_RESPONSE = "The node is not responding.";

let clockOffset = 0;

// An error that the node has sent. If it has not responded, the error has no code.
export class CallError extends Error {
  constructor(code, message, reason = "") {
    super(message);
    this.code = code;
    this.reason = reason;
  }
}

// A token from a chat or a document may have gained quotes, with which no request could be sent.
export function setToken(text) {
  const token = text.replace(/^[\s"'“”‘’]+|[\s"'“”‘’]+$/g, "");
  if (!/^[!-~]+$/.test(token)) throw new CallError("invalid_argument", "A token is one word of ASCII characters. Copy it again.");
  sessionStorage.setItem(TOKEN, token);
}

export const hasToken = () => Boolean(sessionStorage.getItem(TOKEN));
export const forgetToken = () => sessionStorage.removeItem(TOKEN);

function post(path, request, signal) {
  const headers = { "content-type": "application/json", "gossip-client": "name=web+UI" };
  const token = sessionStorage.getItem(TOKEN);
  if (token) headers.authorization = `Bearer ${token}`;
  return fetch(path, { method: "POST", headers, body: JSON.stringify(request), signal });
}

async function failure(response) {
  const text = await response.text();
  try {
    const { code, message, details = [] } = JSON.parse(text);
    return new CallError(code, message, details.find(({ type }) => type === "google.rpc.ErrorInfo")?.debug.reason);
  } catch {
    if (response.status >= 502) return new Error(NO_RESPONSE); // a proxy's own page
    return new CallError(response.status === 401 ? "unauthenticated" : "unknown", text.trim() || response.statusText);
  }
}

// The node's wall clock, in Unix milliseconds. The browser's own clock may be wrong, which would change a TTL.
export const nodeTime = () => Date.now() + clockOffset;

export async function ask(path, request, signal, timeout = CALL_TIMEOUT) {
  const sent = Date.now();
  try {
    const response = await post(path, request, AbortSignal.any([signal, AbortSignal.timeout(timeout)].filter(Boolean)));
    // The header has whole seconds. The offset is the smallest one that agrees with it.
    const date = Date.parse(response.headers.get("date"));
    if (date) clockOffset = Math.min(Math.max(0, date - Date.now()), date + 1000 - sent);
    if (!response.ok) throw await failure(response);
    return await response.json();
  } catch (error) {
    signal?.throwIfAborted();
    throw error instanceof CallError ? error : new Error(NO_RESPONSE);
  }
}

export const requestId = () => crypto.randomUUID?.() ?? `${Math.random()}`;

export const call = (service, method, request = {}, signal) =>
  ask(`gossip.v1.${service}Service/${method}`, request, signal);

export async function readEntry(key, signal) {
  try {
    return (await call("KeyValue", "Get", { key }, signal)).entry;
  } catch (error) {
    if (error.code === "not_found") return undefined;
    throw error;
  }
}

// Yields the responses of a watch, which arrive as JSON lines.
export async function* watch(service, method, request, signal) {
  const response = await post(`gossip.v1.${service}Service/${method}`, request, signal);
  if (!response.ok) throw await failure(response);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      const message = JSON.parse(line);
      if (message.error) throw new CallError(message.error.code, message.error.message);
      yield message;
    }
  }
}

// Watches until the signal aborts, and resumes from the last token after each interruption. To resume after an abort, pass
// that token in the request.
export async function follow(service, method, request, signal, take, onError = () => {}) {
  let token = request.resumeToken ?? "";
  while (!signal.aborted) {
    try {
      for await (const event of watch(service, method, { ...request, resumeToken: token }, signal)) {
        token = event.resumeToken || token;
        take(event);
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error.code === "invalid_argument") token = "";
      onError(error);
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
