// The result of a statement in the CQL editor: its rows, charts and trace.

import * as api from './api.js';
import { COLOR_COUNT, color, timeChart } from './charts.js';
import * as format from './format.js';
import { waterfall } from './trace.js';
import { failure, h, loading, muted, notice } from './ui.js';

const NUMERIC_TYPE = /^(tinyint|smallint|int|bigint|varint|counter|float|double|decimal)$/;
const TIME_TYPE = /^(timestamp|date)$/;
const TEXT_TYPE = /^(text|varchar|ascii)$/;
const DAY_SECONDS = 86_400;

function rowTable({ columns, rows }) {
  const align = columns.map(({ type }) => (NUMERIC_TYPE.test(type) ? 'numeric' : ''));
  const value = (cell) => {
    if (cell === null) return h('span.null', 'null');
    return typeof cell === 'string' ? h('div', cell) : h('span.null', `${format.bytes(cell.omitted_bytes)}, too large to show`);
  };
  return h('div.table.rows', { tabindex: 0 }, h('table',
    h('thead', h('tr', columns.map(({ name, type }, index) =>
      h(`th.${align[index]}`, { scope: 'col' }, h('div', name), h('div.type', type))))),
    h('tbody', rows.map((row) => h('tr', row.map((cell, index) => h(`td.${align[index]}`, value(cell))))))));
}

/**
 * Pivots a time-bucketed result: a time, then numbers and at most one text column that splits them
 * into groups. Returns null for any other result, or if a group has two rows for one time.
 */
function timeSeries(columns, rows) {
  const indexesOf = (pattern) => [...columns.keys()].filter((index) => pattern.test(columns[index].type));
  const [numeric, [split]] = [indexesOf(NUMERIC_TYPE), indexesOf(TEXT_TYPE)];
  const hasShape = numeric.length && columns.length === 1 + numeric.length + (split ? 1 : 0);
  if (!hasShape || !TIME_TYPE.test(columns[0].type)) return null;
  const secondsOf = ([time]) => Date.parse(time) / 1000;
  const timed = rows.filter((row) => Number.isFinite(secondsOf(row)));
  const times = [...new Set(timed.map(secondsOf))].sort((a, b) => a - b);
  const groups = [...Map.groupBy(timed, (row) => (split ? String(row[split]) : ''))]
    .map(([name, members]) => ({ name, rows: new Map(members.map((row) => [secondsOf(row), row])) }))
    .sort((a, b) => a.name.localeCompare(b.name));
  if (times.length < 2 || format.sum(groups, (group) => group.rows.size) < timed.length) return null;
  const line = (label, group, column) => ({
    label,
    values: times.map((time) => parseFloat(group.rows.get(time)?.[column]))
      .map((value) => (Number.isFinite(value) ? value : null)),
  });
  const charts = split
    ? numeric.map((column) => ({
      title: `${columns[column].name} by ${columns[split].name}`,
      lines: groups.map((group) => line(group.name || '(empty)', group, column)),
    }))
    : [{ title: `By ${columns[0].name}`, lines: numeric.map((column) => line(columns[column].name, groups[0], column)) }];
  return { times, charts };
}

function resultCharts(signal, { times, charts }, note) {
  // Omits the parts of the time that say nothing about these buckets.
  const isDaily = times.every((time) => time % DAY_SECONDS === 0);
  const [start, end] = isDaily ? [0, 10] : times.at(-1) - times[0] < DAY_SECONDS ? [11, 19] : [5, 16];
  const utcLabel = (millis) => new Date(millis).toISOString().slice(start, end).replace('T', ' ');
  return charts.map(({ title, lines }) => {
    const shown = lines.slice(0, COLOR_COUNT);
    const series = shown.map(({ label }, index) => ({ label, stroke: color(index) }));
    const isZero = shown.every(({ values }) => values.every((value) => !value));
    const chart = timeChart(signal, series, format.compact, isZero ? 1 : 0, utcLabel);
    chart.update([times, ...shown.map(({ values }) => values)]);
    const notes = [shown.length < lines.length && `first ${shown.length} of ${lines.length} series`, note];
    return h('figure', h('figcaption', title, ' ', muted(notes.filter(Boolean).join(', '))), chart.element);
  });
}

/** One statement's result, which is fetched a page at a time. */
export class Result {
  element = h('section.card.result');
  /** The `ApiError` of the latest failed `load`. */
  error = null;
  // The paging state, first row number and rows of each page up to the current one.
  #pages = [];
  // Aborted to destroy the charts that are shown.
  #charts = new AbortController();

  /** `signal` is aborted when the result is no longer shown. */
  constructor(request, signal) {
    this.request = request;
    this.signal = signal;
  }

  #show(...content) {
    const title = h('header', h('code', { title: this.request.statement }, this.request.statement));
    this.element.replaceChildren(...h('div', title, content).children);
  }

  /** Shows the last of `pages`, and returns its result, or null if it failed. */
  async load(pages = [{ state: null, offset: 0 }]) {
    this.#charts.abort();
    this.#show(loading('Running…'));
    const startedAt = performance.now();
    let response;
    try {
      response = await api.call('cql', { ...this.request, paging_state: pages.at(-1).state });
      // A page is empty if the server ran out of time before it found a row.
      while (response.result.paging_state && !response.result.rows.length && !this.signal.aborted) {
        response = await api.call('cql', { ...this.request, paging_state: response.result.paging_state });
      }
    } catch (error) {
      this.error = error;
      const isUnknown = error.kind === 'unreachable';
      this.#show(h('div', { role: 'alert' },
        notice('critical', h('pre', error.message), isUnknown && 'The statement may still take effect.')),
        pages.length > 1 && h('footer', h('button', { onclick: () => this.load(pages) }, 'Retry')));
      return null;
    }
    this.#pages = pages;
    const { result, warnings, trace_id: traceId } = response;
    const elapsed = format.micros((performance.now() - startedAt) * 1000);
    const trace = h('div.trace');
    pages.at(-1).rows = result.rows;
    this.#show(warnings.map((warning) => notice('warning', warning)),
      result.rows && [this.#chart(result), rowTable(result)], this.#footer(result, elapsed), trace);
    if (traceId) trace.append(await api.admin('trace', { id: traceId }).then(waterfall, failure));
    return result;
  }

  /** Charts the rows of all pages up to the current one, if they are a time series. */
  #chart({ columns, paging_state: state }) {
    const rows = this.#pages.flatMap((page) => page.rows);
    const series = !this.signal.aborted && timeSeries(columns, rows);
    this.#charts = new AbortController();
    const signal = AbortSignal.any([this.signal, this.#charts.signal]);
    return series && resultCharts(signal, series, state && `first ${rows.length} rows; Next adds more`);
  }

  #footer({ rows, paging_state: state, keyspace, schema_changed: isSchemaChange }, elapsed) {
    const { offset } = this.#pages.at(-1);
    let text = keyspace ? `Now using keyspace ${keyspace}` : isSchemaChange ? 'Schema changed' : 'Done';
    const isPaged = state || this.#pages.length > 1;
    if (rows) text = isPaged && rows.length ? `Rows ${offset + 1}–${offset + rows.length}` : format.plural(rows.length, 'row');
    const button = (label, pages) => {
      const onclick = async () => {
        await this.load(pages);
        [...this.element.querySelectorAll('button:enabled')].findLast((other, index) =>
          other.textContent === label || index === 0)?.focus({ preventScroll: true });
      };
      return h('button', { onclick, disabled: !pages }, label);
    };
    return h('footer', h('span', { role: 'status' }, text, ' ', muted(`in ${elapsed}`)), isPaged && h('div.actions',
      button('Previous', this.#pages.length > 1 && this.#pages.slice(0, -1)),
      button('Next', state && [...this.#pages, { state, offset: offset + rows.length }])));
  }
}
