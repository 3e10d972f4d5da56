// Methods of events.

/**
 * Adds methods that are not enumerable. `structuredClone` and `postMessage` refuse an object with enumerable functions,
 * and leave these out.
 */
export function withMethods<Data extends object, Methods extends object>(
  data: Data,
  methods: Methods,
): Data & Methods {
  for (const [name, value] of Object.entries(methods)) Object.defineProperty(data, name, { value });
  return data as Data & Methods;
}
