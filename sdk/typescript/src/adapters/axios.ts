// Propagates the active transaction through axios.
//
// One call by the application may take several HTTP requests: the library follows redirects itself, and may have to
// resend a request until it reaches the replica that has the run's hold. An interceptor therefore replaces axios's
// transport (which axios calls its "adapter") with one that hands the call to `makeCall`. The application's other
// interceptors see only the final response.

import { PassThrough, Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { urlToHttpOptions } from "node:url";
import type { AxiosError, AxiosInstance, AxiosRequestConfig, AxiosResponse, InternalAxiosRequestConfig } from "axios";
import {
  type CallResponse,
  Destinations,
  type HttpClientOptions,
  isOutside,
  makeCall,
  type OutgoingCall,
  registerClient,
  TRANSACTION_HEADER,
} from "../adapter.js";
import { currentId } from "../index.js";
import { processWide } from "../support/globals.js";
import { watchBody } from "./nodehttp/body.js";
import { checkVersion } from "./versions.js";

type Interceptor = (config: InternalAxiosRequestConfig) => InternalAxiosRequestConfig;

/** The request interceptor of each wrapped instance. */
const interceptors = processWide("axiosInterceptors", new WeakMap<object, Interceptor>());
/** The hosts that the application has named for each wrapped instance. */
const destinations = processWide("axiosDestinations", new WeakMap<object, Destinations>());

/**
 * Makes an axios instance, or `axios` itself, propagate the active transaction, and returns the same instance. Calls
 * follow the same rules as this library's `fetch`. A copy from the instance's `create` method is wrapped too. An
 * instance from `axios.create()` is not, even if `axios` itself is wrapped, because it may belong to another package.
 * If you clear the instance's request interceptors, wrap it again. That keeps its destinations, and adds any new ones.
 *
 * A transaction can call only the destinations and the origin of the request's `baseURL`. Without a `baseURL`, it can
 * also call hosts that cannot be public, such as 10.0.0.7, `payments` or `payments.shop.svc`.
 *
 * @throws {TypeError} if the axios version is not supported, or a destination is malformed
 */
export function wrap<Axios extends { interceptors: object; create: unknown }>(
  axios: Axios,
  options: HttpClientOptions = {},
): Axios {
  const { VERSION } = axios as { VERSION?: string }; // an instance has no VERSION
  checkVersion("axios", VERSION);
  registerClient();

  // The parameter is loosely typed and cast here, because axios's ESM and CommonJS types are incompatible.
  const instance = axios as unknown as AxiosInstance;

  const { entries } = new Destinations(options.destinations);
  destinations.set(instance, new Destinations([...entries, ...(destinations.get(instance)?.entries ?? [])]));

  let intercept = interceptors.get(instance);
  if (!intercept) {
    intercept = interceptorFor(instance);
    interceptors.set(instance, intercept);

    // `create` copies an instance's settings, but not its interceptors.
    const { create } = instance;
    if (!VERSION)
      instance.create = (config) => wrap(create(config), { destinations: destinations.get(instance)?.entries });
  }

  // An application that has cleared the interceptors must be able to wrap the instance again.
  const { handlers } = instance.interceptors.request as { handlers?: ({ fulfilled: unknown } | null)[] };
  const isInstalled = handlers?.some((handler) => handler?.fulfilled === intercept);
  if (!isInstalled) instance.interceptors.request.use(intercept, null, { synchronous: true });
  return axios;
}

function interceptorFor(instance: AxiosInstance): Interceptor {
  // Send requests through a bare instance, so that interceptors and defaults are not applied twice. Deriving it from
  // `instance` ensures that it uses the application's own copy of axios.
  const bare = instance.create();
  for (const key of Object.keys(bare.defaults)) Reflect.deleteProperty(bare.defaults, key);

  return (config) => {
    if (isOutside()) config.headers.delete(TRANSACTION_HEADER); // a handler may have copied it from its own request

    // Unlike `inTransaction`, this also covers work that outlives its request, whose calls must fail.
    const belongsToTransaction = currentId() !== undefined;
    if (!belongsToTransaction) return config;

    const { adapter } = config;
    config.adapter = (final) => {
      final.adapter = adapter; // restore the original, because a retry would reuse this config

      // In test mode, `makeCall` returns undefined, and the request is sent unchanged.
      const describe = () => ({ ...callOf(bare, final), destinations: destinations.get(instance) });
      return makeCall(describe)?.then(settle) ?? send(bare, final);
    };
    return config;
  };
}

/** Sends a request through the original adapter. `changes` are applied, but hidden from the result's `config`. */
async function send(
  bare: AxiosInstance,
  config: InternalAxiosRequestConfig,
  changes?: AxiosRequestConfig,
): Promise<AxiosResponse> {
  try {
    const response = await bare.request({ ...config, ...changes, transformRequest: [], transformResponse: [] });
    return Object.assign(response, { config });
  } catch (thrown) {
    const error = thrown as AxiosError | undefined;
    if (error?.config) error.config = config;
    if (error?.response) error.response.config = config;
    throw error;
  }
}

/** A response, and the error that axios threw for its status, if any. */
interface Result {
  response: AxiosResponse;
  error?: AxiosError;
}

/** Returns the final response, or throws the error that axios would have thrown for its status. */
function settle({ response, error }: Result): AxiosResponse {
  if (error) throw error;
  return response;
}

/** Matches axios's default limit. */
const MAX_REDIRECTS = 21;

/** Describes an axios request in the form that `makeCall` needs. hold/call.ts documents the members. */
function callOf(bare: AxiosInstance, config: InternalAxiosRequestConfig): OutgoingCall<Result> {
  const { maxRedirects = MAX_REDIRECTS, data } = config;
  const headers = config.headers.concat(data?.getHeaders?.()); // the form-data package supplies its boundary this way
  headers.delete("transfer-encoding");

  // Setting a header to false stops axios from adding its default value.
  const suppressed = Object.fromEntries(Object.entries(headers).filter(([, value]) => value === false));
  let content: Promise<unknown> | undefined;

  // The most recent request, which axios's `beforeRedirect` hook expects as an argument.
  let latest = {};

  return {
    method: config.method?.toUpperCase() ?? "GET",
    url: new URL(bare.getUri(config), config.socketPath ? "http://localhost" : undefined),
    baseUrl: config.baseURL && URL.canParse(config.baseURL) ? new URL(config.baseURL) : undefined,
    headers: lowerCase(headers.toJSON(true)),
    signal: config.signal as AbortSignal | undefined,

    async send({ method, url, headers, withBody, signal, closeConnection, endsHold }) {
      content ??= inMemory(data);
      latest = { method, url: url.href, headers };

      // `url` already includes the base URL and the parameters. `endsHold` marks the library's own OPTIONS request,
      // which ends a transaction that the service has kept open. That request is sent after the call has returned, so
      // the call's timeout and hooks do not apply.
      const changes: AxiosRequestConfig = {
        ...latest,
        ...(endsHold && { cancelToken: undefined, timeout: 0, onDownloadProgress: undefined }),
        baseURL: undefined,
        params: undefined,
        headers: {
          ...suppressed,
          ...headers,
          ...(closeConnection && config.httpVersion !== 2 && { connection: "close" }),
        },
        data: withBody ? await content : undefined,
        signal,
        maxRedirects: 0,
        fetchOptions: { ...config.fetchOptions, redirect: "manual" },
      };

      try {
        return responseOf({ response: await send(bare, config, changes) });
      } catch (thrown) {
        // axios throws for a status such as 404, but the library needs to see that response. Return the response, and
        // save the error for `settle` to throw later.
        //
        // Rethrow immediately if there is no response, or if axios failed despite an acceptable status (for example,
        // because the body was truncated). The application will see a failed call, so the service's writes must not
        // commit.
        const error = thrown as AxiosError | undefined;
        if (
          !error?.response ||
          (error.response.status < 400 && config.validateStatus?.(error.response.status) !== false)
        )
          throw error;
        return responseOf({ response: error.response, error });
      }
    },

    statusIn: (error) => (error as AxiosError | undefined)?.response?.status,

    follow(next, { response }, count) {
      if (maxRedirects === 0 || config.fetchOptions?.redirect === "manual") return false;
      if (count > maxRedirects) {
        const details = { code: "ERR_FR_TOO_MANY_REDIRECTS", isAxiosError: true, config };
        throw Object.assign(new Error("Maximum number of redirects exceeded"), details);
      }
      if (!config.beforeRedirect) return true;

      // Call the application's hook as axios would, and apply its changes to the next request.
      const options = { ...urlToHttpOptions(next.url), method: next.method, headers: next.headers };
      Reflect.apply(config.beforeRedirect, undefined, [
        options,
        { headers: response.headers, statusCode: response.status },
        latest,
      ]);

      const { protocol, hostname, port = "", path } = options;
      next.url = Object.assign(new URL(path ?? "", next.url), { protocol, hostname, port });
      next.method = options.method;
      next.headers = lowerCase(options.headers);
      return true;
    },
  };
}

function lowerCase(headers: object): Record<string, string> {
  return Object.fromEntries(Object.entries(headers).map(([name, value]) => [name.toLowerCase(), String(value)]));
}

/** Buffers a streamed request body, so that it can be sent more than once. */
async function inMemory(data: unknown): Promise<unknown> {
  if (data instanceof Readable || data instanceof ReadableStream) return buffer(data);
  if (typeof Object(data).pipe !== "function") return data;

  // The form-data package uses a legacy stream, which is not iterable.
  const copy = new PassThrough();
  return buffer((data as Readable).on("error", (error) => copy.destroy(error)).pipe(copy));
}

function responseOf(value: Result): CallResponse<Result> {
  const { status, headers, data } = value.response;

  return {
    value,
    status,
    header: (name) => headers[name]?.toString(),
    text: () => (typeof data === "string" || Buffer.isBuffer(data) ? data.toString() : ""),
    bodyFailed: watchBody(data),
    discard() {
      if (data instanceof Readable) data.destroy();
      if (data instanceof ReadableStream) data.cancel().catch(() => {});
    },
  };
}
