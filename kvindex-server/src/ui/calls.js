// Calls the node's API with the user's token. The token is stored only for this tab, and sent only to this node.

const TOKEN_KEY = "kvindex-token";

/** A failed call; `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, message, retryAfter = 0) {
    super(message);
    this.status = status;
    this.retryAfter = retryAfter;
  }
}

export const getToken = () => sessionStorage.getItem(TOKEN_KEY) ?? "";

/** Stores the token; an empty one deletes it. */
export function setToken(token) {
  if (token === "") sessionStorage.removeItem(TOKEN_KEY);
  else sessionStorage.setItem(TOKEN_KEY, token);
}

// Timeout of a call, longer than a node needs to answer. Without it, a call that hangs would stop the polling.
const TIMEOUT_MS = 15_000;
const PROXY_FAILURES = [502, 503, 504];

/** Calls the API and returns the parsed response. Throws an `ApiError` if the call fails. */
export async function callApi(path, body) {
  // A browser cannot send other characters in a header.
  if (/[^ -~]/.test(getToken())) throw new ApiError(401, "it has a character that no token has, such as a curly quote");
  const headers = { "grpc-timeout": `${TIMEOUT_MS}m` };
  if (getToken() !== "") headers.authorization = `Bearer ${getToken()}`;
  if (body !== undefined) headers["content-type"] = "application/json";
  const request = { method: body === undefined ? "GET" : "POST", headers, body, signal: AbortSignal.timeout(TIMEOUT_MS) };
  // Relative to the page, because a proxy may serve it under another path.
  let response;
  let text;
  try {
    response = await fetch(new URL(path, document.baseURI), { ...request, cache: "no-store", credentials: "omit", redirect: "error" });
    text = await response.text();
  } catch (error) {
    throw new ApiError(0, error.name === "TimeoutError" ? `no response within ${TIMEOUT_MS / 1000} s` : "the node cannot be reached");
  }
  if (response.ok) return JSON.parse(text);
  let message = text.trim();
  try {
    message = JSON.parse(text).error.message;
  } catch {
    // The error is from a proxy, not from the node.
    if (PROXY_FAILURES.includes(response.status)) throw new ApiError(0, `the node cannot be reached; its proxy answers with status ${response.status}`);
    if (response.headers.get("content-type")?.includes("html")) message = `a proxy answers with status ${response.status}`;
  }
  throw new ApiError(response.status, message.slice(0, 400), Number(response.headers.get("retry-after")) || 0);
}

/** Returns whether the node is ready, and the reason if it is not. */
export async function getReadiness() {
  try {
    const options = { cache: "no-store", credentials: "omit", signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await fetch(new URL("readyz", document.baseURI), options);
    return { ready: response.ok, reason: (await response.text()).trim().slice(0, 400) };
  } catch {
    return { ready: false, reason: "" };
  }
}
