import { PassThrough, Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { urlToHttpOptions } from "node:url";
import type { AxiosError, AxiosInstance, AxiosRequestConfig, AxiosResponse, InternalAxiosRequestConfig } from "axios";
import {
  type CallResponse,
  isOutside,
  makeCall,
  type OutgoingCall,
  registerClient,
  TRANSACTION_HEADER,
} from "../adapter.js";
import { watchBody } from "./nodehttp/body.js";
import { checkVersion } from "./versions.js";

/**
 * Makes the requests of an axios instance, or of `axios` itself, take part in transactions, and returns it. The rules
 * are those of this library's `fetch`. It adds an interceptor, which `axios.create()` does not pass on: wrap each instance.
 *
 * @throws {TypeError} for an unsupported version of axios
 */
export function wrap<Axios extends { interceptors: object; create: unknown }>(axios: Axios): Axios {
  checkVersion("axios", (axios as { VERSION?: string }).VERSION); // an instance has no VERSION
  registerClient();

  // The types of axios for ESM and for CommonJS are not assignable to each other.
  const instance = axios as unknown as AxiosInstance;

  // An instance without interceptors and defaults reaches the application's adapter, in the application's copy of axios.
  const bare = instance.create();
  for (const key of Object.keys(bare.defaults)) Reflect.deleteProperty(bare.defaults, key);

  const intercept = (config: InternalAxiosRequestConfig) => {
    if (isOutside()) {
      config.headers.delete(TRANSACTION_HEADER); // a handler may have copied it from its own request
      return config;
    }

    const { adapter } = config;
    config.adapter = (final) => {
      final.adapter = adapter; // a retry sends this configuration again
      return makeCall(() => callOf(bare, final))?.then(settle) ?? send(bare, final);
    };
    return config;
  };
  instance.interceptors.request.use(intercept, null, { synchronous: true });
  return axios;
}

/** Does what the configuration's adapter does. The application does not see the changes in the result's `config`. */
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

/** A response, with the error that axios has made of its status. */
interface Result {
  response: AxiosResponse;
  error?: AxiosError;
}

function settle({ response, error }: Result): AxiosResponse {
  if (error) throw error;
  return response;
}

/** The default of axios. */
const MAX_REDIRECTS = 21;

function callOf(bare: AxiosInstance, config: InternalAxiosRequestConfig): OutgoingCall<Result> {
  const { maxRedirects = MAX_REDIRECTS, data } = config;
  const headers = config.headers.concat(data?.getHeaders?.()); // the package form-data has its boundary there
  headers.delete("transfer-encoding");

  // The value false keeps axios from adding a header of its own.
  const suppressed = Object.fromEntries(Object.entries(headers).filter(([, value]) => value === false));
  let content: Promise<unknown> | undefined;
  let latest = {};

  return {
    method: config.method?.toUpperCase() ?? "GET",
    url: new URL(bare.getUri(config), config.socketPath ? "http://localhost" : undefined),
    headers: lowerCase(headers.toJSON(true)),
    signal: config.signal as AbortSignal | undefined,

    async send({ method, url, headers, withBody, signal, closeConnection, endsHold }) {
      content ??= inMemory(data);
      latest = { method, url: url.href, headers };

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
        // If a successful response breaks off, the application sees a failed call, which must leave nothing.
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

/** A stream can be sent only once. */
async function inMemory(data: unknown): Promise<unknown> {
  if (data instanceof Readable || data instanceof ReadableStream) return buffer(data);
  if (typeof Object(data).pipe !== "function") return data;

  // The package form-data has a stream of the old kind, which cannot be iterated.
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
