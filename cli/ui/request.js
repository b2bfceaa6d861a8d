// Requests to `danube-raft ui`.

const TIMEOUT_MS = 60000;
export const NO_RESPONSE_TEXT = "`danube-raft ui` is not responding: restart it and open the URL that it prints";

// A request with `change` is a write. An error has the `kind` of the store's error, or "NoResponse". With
// `isUncertain`, a write may have been applied.
export async function callApi(name, query = {}, {change, signal, timeoutMs = change ? null : TIMEOUT_MS} = {}) {
  const options = {
    signal: AbortSignal.any([signal, timeoutMs && AbortSignal.timeout(timeoutMs)].filter(Boolean)),
    ...(change && {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(change)}),
  };
  let response;
  try {
    response = await (await fetch(`${name}?${new URLSearchParams(query)}`, options)).json();
  } catch {
    response = {error: NO_RESPONSE_TEXT, kind: "NoResponse", is_uncertain: true};
  }
  if (response.error == null) return response;
  throw Object.assign(new Error(response.error), {
    kind: response.kind ?? "Rejected",
    isUncertain: Boolean(response.is_uncertain),
  });
}
