import { Readable } from "node:stream";
import type { AxiosError, AxiosInstance, AxiosRequestConfig, AxiosResponse, InternalAxiosRequestConfig } from "axios";
import { isLocal, makeCall, type OutgoingCall, RECEIPTS_HEADER, TRANSACTION_HEADER } from "./adapter.js";

/**
 * Makes the requests of an axios instance, or of `axios` itself, take part in transactions, and returns it. The rules
 * are those of this library's `fetch`. It adds an interceptor, which `axios.create()` does not pass on: wrap each instance.
 *
 * In a transaction, only the default adapter follows redirects, because the adapter "fetch" would hide their receipts.
 */
export function wrap<Axios extends { interceptors: object; create: unknown }>(axios: Axios): Axios {
  // The types of axios for ESM and for CommonJS are not assignable to each other.
  const instance = axios as unknown as AxiosInstance;

  // An instance without interceptors and defaults reaches the application's adapter, in the application's copy of axios.
  const bare = instance.create();
  for (const key of Object.keys(bare.defaults)) Reflect.deleteProperty(bare.defaults, key);

  const intercept = (config: InternalAxiosRequestConfig) => {
    if (isLocal()) {
      config.headers.delete(TRANSACTION_HEADER); // a handler may have copied it from its own request
      return config;
    }

    const { adapter } = config;
    config.adapter = (final) => {
      final.adapter = adapter; // a retry sends this configuration again
      return makeCall((call) => sendInRun(call, bare, final)) ?? send(bare, final);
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

async function sendInRun(
  call: OutgoingCall,
  bare: AxiosInstance,
  config: InternalAxiosRequestConfig,
): Promise<AxiosResponse> {
  const changes: AxiosRequestConfig = {
    headers: config.headers.concat(call.sign(describe(config.method, bare.getUri(config)))),
    signal: config.signal ? AbortSignal.any([config.signal as AbortSignal, call.signal]) : call.signal,
    fetchOptions: { ...config.fetchOptions, redirect: "manual" },

    beforeRedirect(next, response, ...rest) {
      // This hook cannot wait. If the response fails the run, `sign` throws that failure.
      call.receive({ status: response.statusCode, receipts: response.headers[RECEIPTS_HEADER] }).catch(() => {});
      config.beforeRedirect?.(next, response, ...rest);

      const description = `${describe(next.method, next.href)} after a redirect, which maxRedirects: 0 avoids`;
      Object.assign(next.headers, call.sign(description));
    },
  };

  const response = await send(bare, config, changes).catch(async (error?: AxiosError) => {
    if (error?.response) await receive(call, error.response);
    throw error;
  });
  await receive(call, response);
  return response;
}

/** Leaves out the credentials and the query, which do not belong in an error message. */
function describe(method: string | undefined, url: string): string {
  return `${method?.toUpperCase()} ${url.replace(/(?<=\/\/)[^/]*@|\?.*/g, "")}`;
}

async function receive(call: OutgoingCall, { status, headers, data }: AxiosResponse): Promise<void> {
  const text = () => (typeof data === "string" || Buffer.isBuffer(data) ? data.toString() : "");
  try {
    await call.receive({ status, receipts: headers[RECEIPTS_HEADER]?.toString(), text });
  } catch (error) {
    if (data instanceof Readable) data.destroy(); // frees the connection
    throw error;
  }
}
