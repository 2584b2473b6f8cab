function htmlElement(name, properties = {}, ...children) {
  const element = Object.assign(document.createElement(name), properties);
  element.append(...children);
  return element;
}

// A section of charts that share a legend, and the user's view settings.
class Charts {
  constructor(section, view = {xColumn: '', smooth: 0, hidden: new Set(), log: new Map()}) {
    this.section = section;
    this.view = view;
    this.data = JSON.parse(section.querySelector('.chart-data').textContent);
    if (!this.data.x_axes.some(axis => axis.column === view.xColumn)) view.xColumn = this.data.x_axes[0]?.column;
    this.addControls();
    this.plots = [...section.querySelectorAll('[data-plot]')].map(figure => {
      const plot = this.data.plots[figure.dataset.plot];
      this.addLogButton(figure, plot);
      return new Plot(figure, plot);
    });
    this.draw();
  }

  draw() {
    for (const plot of this.plots) plot.draw(this.data, this.view);
  }

  // Replaces the data of the existing charts.
  setData(data) {
    this.data = data;
    this.plots.forEach((plot, k) => { plot.plot = data.plots[k]; });
    this.draw();
  }

  addControls() {
    const {view, data} = this;
    const axisOptions = data.x_axes.map(axis => htmlElement('label', {}, htmlElement('input', {type: 'radio', name: 'x-axis',
        checked: axis.column === view.xColumn, onchange: () => { view.xColumn = axis.column; this.draw(); }}), ' ' + axis.label));
    const smooth = htmlElement('input', {type: 'range', min: 0, max: .98, step: .02, value: view.smooth,
        oninput: event => { view.smooth = +event.target.value; this.draw(); }});
    this.section.querySelector('.controls').replaceChildren(
        ...(axisOptions.length > 1 ? [htmlElement('fieldset', {}, 'x axis: ', ...axisOptions)] : []), htmlElement('label', {}, 'smoothing ', smooth));
    for (const box of this.section.querySelectorAll('[data-line]')) {
      const {name} = data.lines[box.dataset.line];
      box.checked = !view.hidden.has(name);
      box.onchange = () => { view.hidden[box.checked ? 'delete' : 'add'](name); this.draw(); };
    }
  }

  addLogButton(figure, plot) {
    const {log} = this.view, name = () => log.get(plot.title) ?? plot.log ? 'log' : 'linear';
    const button = htmlElement('button', {type: 'button', textContent: name(), title: 'Toggle the y axis scale',
      ariaLabel: `${plot.title}: y axis scale`, onclick: () => {
      log.set(plot.title, !(log.get(plot.title) ?? plot.log));
      button.textContent = name();
      this.draw();
    }});
    figure.querySelector('figcaption').append(button);
  }
}

let charts = [], drawnWidth = 0;

function initCharts() {
  drawnWidth = document.querySelector('main').clientWidth;
  const sections = [...document.querySelectorAll('.charts')];
  charts = sections.map((section, k) => new Charts(section, charts[k]?.view));
}

// Sorts by the leading number in each cell; non-numeric cells come last.
function sortBy(table, column, direction) {
  const key = row => {
    const text = row.cells[column].textContent, number = parseFloat(text);
    return Number.isNaN(number) ? text : number;
  };
  const rows = [...table.tBodies[0].rows].sort((a, b) => {
    const [x, y] = [key(a), key(b)];
    if (typeof x !== typeof y) return typeof x === 'number' ? -1 : 1;
    return direction * (typeof x === 'number' ? x - y : x.localeCompare(y));
  });
  table.tBodies[0].append(...rows);
}

// Sort orders, keyed by caption because a live page replaces the table elements.
const orders = new Map();

function initTables() {
  for (const table of document.querySelectorAll('table.sortable')) {
    const headers = [...table.tHead.rows[0].cells], name = table.caption.textContent;
    if (headers[0].querySelector('button')) continue;
    const order = (column, direction) => {
      for (const header of headers) header.removeAttribute('aria-sort');
      headers[column].setAttribute('aria-sort', direction > 0 ? 'ascending' : 'descending');
      orders.set(name, [column, direction]);
      sortBy(table, column, direction);
    };
    headers.forEach((header, column) => {
      header.replaceChildren(htmlElement('button', {type: 'button', textContent: header.textContent,
          onclick: () => order(column, header.getAttribute('aria-sort') === 'ascending' ? -1 : 1)}));
    });
    if (name && orders.has(name)) order(...orders.get(name));
  }
}

// Replaces only the sections that changed, preserving the state of interactive elements.
function updatePage(html) {
  const main = document.querySelector('main');
  const next = new DOMParser().parseFromString(html, 'text/html').body;
  const parts = [...next.children], texts = parts.map(part => part.outerHTML);
  const shape = section => [...section.querySelectorAll('.legend, figcaption h3')].map(element => element.textContent).join();
  const incoming = next.querySelector('.charts'), old = charts[0];
  const sameCharts = old && incoming && shape(old.section) === shape(incoming);
  if (parts.length !== main.children.length) {
    main.replaceChildren(...parts.map(part => sameCharts && part === incoming ? old.section : part));
  } else {
    parts.forEach((part, k) => {
      if (texts[k] !== updatePage.texts?.[k] && !(sameCharts && part === incoming)) main.children[k].replaceWith(part);
    });
  }
  updatePage.texts = texts;
  initTables();
  if (sameCharts) old.setData(JSON.parse(incoming.querySelector('.chart-data').textContent));
  else initCharts();
}

function subscribe() {
  const state = htmlElement('p', {className: 'state', role: 'status', textContent: 'Live: the run is in progress'});
  document.querySelector('main').before(state);
  const events = new EventSource('events' + location.search);
  const setStatus = text => { if (state.textContent !== text) state.textContent = text; };
  const endedMessage = 'The run has ended';
  let stillRunning = true;
  events.addEventListener('page', event => {
    const {running, body} = JSON.parse(event.data);
    stillRunning = running;
    updatePage(body);
    setStatus(running ? 'Live: the run is in progress' : endedMessage);
  });
  events.addEventListener('end', () => {
    events.close();
    setStatus(stillRunning ? 'The server has stopped; the run may still be in progress' : endedMessage);
  });
  events.onerror = () => setStatus('Connection lost; retrying');
}

document.documentElement.classList.add('js');
initTables();
initCharts();
new ResizeObserver(() => {
  const {clientWidth} = document.querySelector('main');
  if (clientWidth === drawnWidth) return;
  drawnWidth = clientWidth;
  for (const section of charts) section.draw();
}).observe(document.querySelector('main'));
if ('live' in document.documentElement.dataset) subscribe();
