'use strict';

// Returns a spacing of 1, 2 or 5 times a power of ten that yields about `count` ticks.
function tickStep(span, count) {
  const power = 10 ** Math.floor(Math.log10(span / count));
  return power * ([1, 2, 5].find(nice => span / count <= nice * power * (1 + 1e-9)) || 10);
}

function linearAxis(low, high, snapToTicks, count) {
  const size = Math.max(Math.abs(low), Math.abs(high));
  if (high - low <= 1e-9 * size) {  // constant up to rounding error
    const padding = size > 0 ? size / 10 : 1;
    high += padding;
    if (snapToTicks) low -= padding;
  }
  const step = tickStep(high - low, count);
  if (snapToTicks) {
    low = Math.floor(low / step + 1e-9) * step;
    high = Math.ceil(high / step - 1e-9) * step;
  }
  const ticks = [];
  for (let k = Math.ceil(low / step - 1e-9); k * step <= high + step * 1e-9; ++k) ticks.push(k * step);
  return {ticks, fraction: value => (value - low) / (high - low), value: fraction => low + fraction * (high - low)};
}

// Places ticks at powers of ten, plus their 2x and 5x multiples on a short axis.
function logAxis(low, high) {
  const powers = high > 500 * low;
  const first = Math.floor(Math.log10(low)), last = Math.ceil(Math.log10(high));
  const stride = powers ? Math.max(1, Math.floor((last - first + 7) / 8)) : 1;
  let ticks = [];
  for (let power = first; !ticks.length || ticks.at(-1) < high; power += stride) {
    for (const factor of powers ? [1] : [1, 2, 5]) {
      const tick = factor * 10 ** power;
      if (tick <= low) ticks = [];
      if (!ticks.length || ticks.at(-1) < high) ticks.push(tick);
    }
  }
  low = ticks[0];
  high = Math.max(ticks.at(-1), 2 * low);
  const span = Math.log(high / low);
  return {ticks, fraction: value => Math.log(value / low) / span, value: fraction => low * Math.exp(fraction * span)};
}

// A log axis clamps values below this fraction of the maximum.
const minLogFraction = 1e-6;

function tickText(value) {
  const size = Math.abs(value);
  if (size >= 1e6 && size < 1e10) return +(value / 1e6).toPrecision(4) + 'M';
  return size >= 1e4 && size < 1e6 ? +(value / 1e3).toPrecision(4) + 'k' : formatNumber(value);
}

function formatNumber(value) {
  if (value === 0) return '0';
  const size = Math.abs(value);
  return size >= 1e6 || size < 1e-4 ? value.toExponential(2).replace(/\.?0+e/, 'e').replace('e+', 'e')
                                    : String(+value.toPrecision(5));
}
