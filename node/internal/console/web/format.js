// Numbers and times as text. A missing value becomes a dash.

export const dash = '–';

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const precise = new Intl.NumberFormat('en', { maximumSignificantDigits: 2 });
const clock = { hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' };

// value may be a decimal string, which is how JSON carries 64-bit integers.
export function number(value) {
  if (value === undefined) return dash;
  return (value < 10 ? precise : whole).format(value);
}

export function count(value, noun) {
  return `${number(value)} ${noun}${Number(value) === 1 ? '' : 's'}`;
}

export function duration(seconds) {
  if (!(seconds >= 0)) return dash;
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  if (seconds < 2 * 3600) return `${number(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${number(seconds / 3600)} h`;
  return `${number(seconds / 86400)} d`;
}

// Returns the end of a sentence about one of cluster.elections.
export function afterPause({ pause, partial }) {
  if (pause === undefined) return '';
  return ` after a pause of ${partial ? 'at least ' : ''}${duration(pause)}`;
}

function timeFormat(options) {
  const format = new Intl.DateTimeFormat('en-GB', options);
  return (value) => value ? format.format(new Date(value)) : dash;
}

export const time = timeFormat(clock);
export const exactTime = timeFormat({ ...clock, fractionalSecondDigits: 3 });
export const dateTime = timeFormat({ ...clock, day: 'numeric', month: 'short', year: 'numeric', timeZoneName: 'short' });

export const sentence = (text) => text.replace(/^./, (first) => first.toUpperCase());

// Turns the constant at the start of a cause, such as "SERVICE_ERROR at payments", into words.
export function cause(text) {
  return text ? text.replace(/^[A-Z_]+/, (name) => words(name).replace('sql', 'SQL')) : dash;
}

// Turns the name of a constant, such as STATE_COMMITTED or READ_ONLY, into words.
export function words(name) {
  const text = name.replace(/^STATE_/, '').replaceAll('_', ' ');
  return text.charAt(0).toUpperCase() + text.slice(1).toLowerCase();
}
