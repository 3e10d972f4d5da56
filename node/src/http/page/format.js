// Formats numbers and times for people. A missing value becomes a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));
const threeDigits = (value) => Number(value.toPrecision(3)).toLocaleString("en");

export const number = orDash((value) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 }),
);
export const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 }).format;
export const percent = orDash((value) => `${number(value)} %`);
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const clockTime = (date) => date.toLocaleTimeString("en-GB");

export const bytes = orDash((count) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), units.length - 1);
  return `${threeDigits(count / 1024 ** power)} ${units[power]}`;
});

export const microseconds = orDash((us) => {
  if (us < 1000) return `${threeDigits(us)} µs`;
  return us < 1e6 ? `${threeDigits(us / 1e3)} ms` : `${threeDigits(us / 1e6)} s`;
});

/** A duration in its largest sensible unit. */
export const duration = orDash((ms) => {
  const seconds = Math.round(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)} min`;
  return seconds < 2 * 86_400 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
});

export const ago = orDash((ms) => (ms < 1000 ? "just now" : `${duration(ms)} ago`));
