const svgNamespace = 'http://www.w3.org/2000/svg';

// Creates an SVG element. Uses textContent so that names cannot inject markup.
function svgElement(name, attributes = {}, text = '') {
  const element = document.createElementNS(svgNamespace, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  if (text !== '') element.textContent = text;
  return element;
}

// Returns the bias-corrected exponential moving average.
function smoothed(values, weight) {
  if (!weight) return values;
  let sum = 0, total = 0;
  return values.map(value => {
    if (value === null) return null;
    sum = weight * sum + (1 - weight) * value;
    total = weight * total + 1 - weight;
    return sum / total;
  });
}

// Returns the data of each visible line against `xColumn`, with the selected smoothing.
function visibleCurves(data, plot, xColumn, view) {
  return data.lines.flatMap((line, index) => {
    const x = line.columns[xColumn], raw = line.columns[plot.column];
    if (!x || !raw || view.hidden.has(line.name)) return [];
    return [{index, name: line.name, x, raw, y: smoothed(raw, view.smooth), deviation: line.deviations[plot.column],
             steps: line.columns.step || x, marks: plot.marks[index] || []}];
  });
}

function extent(curves, log) {
  const range = {left: Infinity, right: -Infinity, low: Infinity, high: -Infinity};
  for (const curve of curves) {
    curve.y.forEach((value, k) => {
      if (value === null || curve.x[k] === null || log && value <= 0) return;
      range.left = Math.min(range.left, curve.x[k]);
      range.right = Math.max(range.right, curve.x[k]);
      range.low = Math.min(range.low, value);
      range.high = Math.max(range.high, value);
    });
  }
  return range.left <= range.right ? range : {left: 0, right: 1, low: log ? .1 : 0, high: 1};
}

class Plot {
  constructor(figure, plot) {
    this.figure = figure;
    this.plot = plot;
    this.tooltip = htmlElement('div', {className: 'tip', hidden: true});
    figure.append(this.tooltip);
    figure.addEventListener('pointermove', event => this.onPointerMove(event.clientX));
    figure.addEventListener('pointerleave', () => this.hideTooltip());
    figure.addEventListener('focusout', () => this.hideTooltip());
    figure.addEventListener('keydown', event => this.onKeyDown(event));
  }

  draw(data, view) {
    this.width = Math.max(280, this.figure.clientWidth);
    this.box = {left: 58, top: 10, width: this.width - 72, height: Math.min(260, Math.max(180, this.width * .42))};
    this.log = view.log.get(this.plot.title) ?? this.plot.log;
    const xAxis = this.plot.x_axis.column ? this.plot.x_axis : data.x_axes.find(axis => axis.column === view.xColumn);
    this.curves = visibleCurves(data, this.plot, xAxis.column, view);
    const range = extent(this.curves, this.log);
    this.x = xAxis.log ? logAxis(range.left, range.right)
                       : linearAxis(range.left, range.right, false, Math.max(2, Math.min(6, this.width / 90)));
    this.y = this.log ? logAxis(Math.max(range.low, minLogFraction * range.high), range.high) : linearAxis(range.low, range.high, true, 5);
    this.label = xAxis.label;
    const height = this.box.top + this.box.height + 46;
    const svg = svgElement('svg', {viewBox: `0 0 ${this.width} ${height}`, role: 'img', tabindex: 0, 'aria-label':
        `${this.plot.title} against ${this.label}: ${this.curves.map(curve => curve.name).join(', ')}. Use the arrow keys to read values.`});
    this.drawAxes(svg);
    for (const curve of this.curves) this.drawCurve(svg, curve, view.smooth > 0);
    this.guide = svgElement('path', {class: 'guide', d: ''});
    svg.append(this.guide);
    const focused = this.figure.contains(document.activeElement) && document.activeElement.matches('svg');
    this.figure.querySelector(':scope > svg').replaceWith(svg);
    if (focused) svg.focus();
  }

  toX(value) { return this.box.left + this.x.fraction(value) * this.box.width; }
  toY(value) {
    if (this.log && value <= 0) return this.box.top + this.box.height;
    return this.box.top + (1 - Math.max(0, Math.min(1, this.y.fraction(value)))) * this.box.height;
  }

  drawAxes(svg) {
    const {left, top, width, height} = this.box, bottom = top + height;
    for (const tick of this.y.ticks) {
      svg.append(svgElement('path', {class: 'grid', d: `M${left} ${this.toY(tick)}h${width}`}),
                 svgElement('text', {class: 'tick', x: left - 7, y: this.toY(tick) + 4, 'text-anchor': 'end'}, tickText(tick)));
    }
    for (const tick of this.x.ticks) {
      svg.append(svgElement('path', {class: 'mark', d: `M${this.toX(tick)} ${bottom}v5`}),
                 svgElement('text', {class: 'tick', x: this.toX(tick), y: bottom + 19, 'text-anchor': 'middle'}, tickText(tick)));
    }
    svg.append(svgElement('path', {class: 'frame', d: `M${left} ${bottom}h${width}`}),
               svgElement('text', {class: 'tick', x: left + width / 2, y: bottom + 38, 'text-anchor': 'middle'}, this.label));
  }

  // Connects the known points, since a log record need not have every metric.
  path(x, y) {
    let path = '';
    y.forEach((value, k) => {
      if (value === null || x[k] === null) return;
      path += `${path ? 'L' : 'M'}${this.toX(x[k]).toFixed(1)} ${this.toY(value).toFixed(1)}`;
    });
    return path;
  }

  drawCurve(svg, curve, smooth) {
    const style = `s${curve.index % 28}`;
    if (curve.deviation && !smooth) {
      const rows = curve.y.map((value, k) => k).filter(k => curve.y[k] !== null && curve.deviation[k] !== null);
      const edge = sign => rows.map(k => `${this.toX(curve.x[k]).toFixed(1)} ${
          this.toY(curve.y[k] + sign * curve.deviation[k]).toFixed(1)}`);
      if (rows.length) svg.append(svgElement('path', {class: `band ${style}`, d: `M${edge(1).join('L')}L${edge(-1).reverse().join('L')}Z`}));
    }
    if (smooth) svg.append(svgElement('path', {class: `series raw ${style}`, d: this.path(curve.x, curve.raw)}));
    svg.append(svgElement('path', {class: `series ${style}`, d: this.path(curve.x, curve.y), 'data-points': curve.y.length}));
    for (const {x, y, text} of curve.marks) {
      const dot = svgElement('circle', {class: `dot ${style}`, cx: this.toX(this.xAtStep(curve, x)), cy: this.toY(y), r: 3});
      dot.append(svgElement('title', {}, text));
      svg.append(dot);
    }
  }

  // Converts a step to a value on the selected x axis.
  xAtStep(curve, step) {
    const after = Math.max(1, curve.steps.findIndex(value => value >= step));
    const [from, to] = [curve.steps[after - 1], curve.steps[after]];
    const fraction = to > from ? (step - from) / (to - from) : 0;
    return curve.x[after - 1] + fraction * ((curve.x[after] ?? curve.x[after - 1]) - curve.x[after - 1]);
  }

  onPointerMove(clientX) {
    this.tooltip.ariaLive = 'off';
    const bounds = this.figure.querySelector(':scope > svg').getBoundingClientRect();
    this.showTooltip((clientX - bounds.left) * this.width / bounds.width);
  }

  onKeyDown(event) {
    const direction = {ArrowLeft: -1, ArrowRight: 1}[event.key];
    if (!direction || !event.target.matches('svg')) return;
    event.preventDefault();
    this.tooltip.ariaLive = 'polite';  // announce values for keyboard input only
    this.showTooltip((this.cursorX ?? this.box.left) + direction * this.box.width / 40);
  }

  // Shows a tooltip with the nearest value of each line at a pixel position.
  showTooltip(pixelX) {
    if (!this.curves.length) return this.hideTooltip();
    this.cursorX = Math.max(this.box.left, Math.min(this.box.left + this.box.width, pixelX));
    const targetX = this.x.value((this.cursorX - this.box.left) / this.box.width);
    const rows = this.curves.map(curve => {
      let best = -1;
      curve.x.forEach((x, k) => {
        if (curve.y[k] !== null && (best < 0 || Math.abs(x - targetX) < Math.abs(curve.x[best] - targetX))) best = k;
      });
      return {curve, best};
    }).filter(row => row.best >= 0).sort((a, b) => b.curve.y[b.best] - a.curve.y[a.best]);
    this.tooltip.replaceChildren(this.heading(targetX), ...rows.slice(0, 14).map(row => this.tooltipRow(row)));
    this.tooltip.hidden = false;
    this.guide.setAttribute('d', `M${this.cursorX} ${this.box.top}v${this.box.height}`);
    const right = this.cursorX > this.width / 2;
    this.tooltip.style.cssText = `top:3rem;${right ? `right:${this.width - this.cursorX + 12}px` : `left:${this.cursorX + 12}px`}`;
  }

  heading(targetX) {
    const nearbyMarks = this.curves.flatMap(curve => curve.marks.filter(
        mark => Math.abs(this.toX(this.xAtStep(curve, mark.x)) - this.cursorX) < 5));
    return htmlElement('div', {}, nearbyMarks[0]?.text ?? `${formatNumber(+targetX.toPrecision(3))} ${this.label}`);
  }

  tooltipRow({curve, best}) {
    const key = svgElement('svg', {width: 24, height: 8, class: `s${curve.index % 28}`});
    key.append(svgElement('path', {class: 'series', d: 'M0 4h24'}));
    const deviation = curve.deviation?.[best];
    const value = formatNumber(+curve.y[best].toPrecision(4)) + (deviation ? ` ± ${formatNumber(+deviation.toPrecision(2))}` : '');
    return htmlElement('div', {}, key, curve.name, htmlElement('b', {}, value));
  }

  hideTooltip() {
    this.tooltip.hidden = true;
    this.guide?.setAttribute('d', '');
  }
}
