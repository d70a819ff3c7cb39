// The CQL editor. Its elements outlive the page, so a script keeps running while another page is open.

import * as api from '../api.js';
import { draft, hasPassword, isDraftStored, updateDraft } from '../draft.js';
import * as format from '../format.js';
import { Result } from '../result.js';
import { empty, failure, h, heading, href, loading, muted, notice, render } from '../ui.js';

const CONSISTENCY_LEVELS = [
  'ONE', 'LOCAL_ONE', 'TWO', 'THREE', 'QUORUM', 'LOCAL_QUORUM', 'EACH_QUORUM', 'ALL', 'ANY', 'SERIAL', 'LOCAL_SERIAL',
];
const DEFAULT_CONSISTENCY = 'LOCAL_QUORUM';

const input = h('textarea', {
  'aria-label': 'CQL', placeholder: 'SELECT * FROM system.local;', spellcheck: 'false', rows: 7,
  oninput: () => updateDraft({ text: input.value }),
  onkeydown(event) {
    if (event.key !== 'Enter' || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    runButton.click();
  },
}, draft.text);
const keyspaceName = h('output', draft.keyspace ?? muted('none'));
const consistency = h('select',
  CONSISTENCY_LEVELS.map((level) => h('option', { selected: level === DEFAULT_CONSISTENCY }, level)));
const trace = h('input', { type: 'checkbox' });
const runButton = h('button.primary', { onclick: () => whileRunning(runText) }, 'Run');
const stopButton = h('button', { hidden: true, onclick: () => (stopButton.disabled = true) }, 'Stop');
const resumeButton = h('button', { hidden: true, onclick: () => whileRunning(runScript) }, 'Resume');
const progress = h('div.muted');
const outcome = h('div', { role: 'status' });
const noResults = () => empty('No results yet', 'Separate statements with semicolons. If text is selected, only that runs.');
const results = h('div.stack', noResults());
const tables = h('div.tree', loading());

// The `api.session.identity` under which the editor was last shown.
let shownIdentity = null;
// The unfinished script: its `statements`, how many are `done`, and the `identity` that started it.
let script = null;
// Aborted when the results are removed.
let shownResults = new AbortController();

const isRunning = () => runButton.disabled;

function setText(text) {
  input.value = text;
  updateDraft({ text });
}

/** Adds `statement` below the text and selects it, so that only it runs. */
function appendStatement(statement) {
  const text = input.value.trimEnd();
  // A semicolon on the last line could become part of a comment.
  const terminator = /(--|\/\/).*$/.test(text) ? '\n;' : text.endsWith(';') ? '' : ';';
  setText(text ? `${text}${terminator}\n${statement}` : statement);
  input.focus();
  input.setSelectionRange(input.value.length - statement.length, input.value.length);
  input.scrollTop = input.scrollHeight;
}

async function listTables() {
  try {
    const { rows } = await api.call('describe');
    // DESCRIBE quotes the names that need it.
    const keyspaces = [...Map.groupBy(rows, ([keyspace]) => keyspace)];
    const isSystem = ([keyspace]) => /^system(_|$)/.test(keyspace);
    render(tables, keyspaces.sort((a, b) => isSystem(a) - isSystem(b)).map((entry) =>
      h('details', { open: !isSystem(entry) }, h('summary', entry[0]), entry[1].map(([keyspace, , table]) =>
        h('button', { onclick: () => appendStatement(`SELECT * FROM ${keyspace}.${table};`) }, table)))));
  } catch (error) {
    render(tables, notice('critical', error.message));
  }
}

function clearResults(...placeholder) {
  shownResults.abort();
  shownResults = new AbortController();
  results.replaceChildren(...placeholder);
}

async function whileRunning(work) {
  runButton.disabled = true;
  stopButton.disabled = stopButton.hidden = false;
  resumeButton.hidden = true;
  render(outcome);
  try {
    await work();
  } finally {
    runButton.disabled = false;
    stopButton.hidden = true;
    resumeButton.hidden = script?.identity !== api.session.identity;
    render(progress);
  }
}

/** Runs the selection, or else the whole text. */
async function runText() {
  const text = input.value.slice(input.selectionStart, input.selectionEnd).trim() || input.value;
  const { identity } = api.session;
  script = null;
  clearResults();
  try {
    script = { statements: await api.call('split', { script: text }), done: 0, identity };
  } catch (error) {
    render(outcome, notice('critical', error.message, ' No statement ran.'));
    return;
  }
  if (!script.statements.length) results.append(empty('Enter a statement'));
  await runScript();
}

/** Runs the rest of `script`, which remains set if it is interrupted rather than finished or failed. */
async function runScript() {
  const { statements, identity } = script;
  const options = { consistency: consistency.value, trace: trace.checked };
  const interrupt = (reason) => render(outcome,
    notice('warning', `${reason} after ${script.done} of ${format.plural(statements.length, 'statement')}.`));
  while (script.done < statements.length) {
    if (stopButton.disabled) return interrupt('Stopped');
    if (api.session.identity !== identity) return interrupt('The session ended');
    if (statements.length > 1) render(progress, `Statement ${script.done + 1} of ${statements.length}`);
    const request = { statement: statements[script.done], keyspace: draft.keyspace, ...options };
    const result = new Result(request, shownResults.signal);
    results.append(result.element);
    const response = await result.load();
    if (result.error?.kind === 'no_session') {
      // The node did not run this statement.
      result.element.remove();
      return interrupt('The session ended');
    }
    script.done += 1;
    if (!response) {
      const skipped = statements.length - script.done;
      if (skipped) render(outcome, notice('warning', `Skipped ${format.plural(skipped, 'statement')} after the error.`));
      break;
    }
    if (response.schema_changed) listTables();
    if (response.keyspace) {
      updateDraft({ keyspace: response.keyspace });
      render(keyspaceName, response.keyspace);
    }
  }
  script = null;
}

/** Removes what only the previous role may see. */
function forgetPreviousRole() {
  clearResults(noResults());
  render(tables, loading());
  resumeButton.hidden = true;
  if (!isRunning()) script = null;
  if (hasPassword()) setText('');
}

/** Returns whether the editor is empty and idle, or the user agrees to discard its work. */
export function confirmLogOut() {
  if (script || isRunning()) return confirm('Log out, and discard the editor’s text and the rest of its script?');
  return !draft.text.trim() || confirm('Log out, and discard the editor’s text?');
}

/** Discards the text, the keyspace and the script, so that the next user of the tab finds none of them. */
export function clearEditor() {
  updateDraft({ text: '', keyspace: null });
  removeEventListener('beforeunload', askBeforeUnload);
}

function askBeforeUnload(event) {
  if (script || isRunning() || !isDraftStored()) event.preventDefault();
}

addEventListener('beforeunload', askBeforeUnload);

export function editorPage({ query }) {
  const { role, identity, may_read_data: mayReadData } = api.session;
  const title = heading('CQL editor', role ? `Statements run as ${role}.` : 'Statements run on the live cluster.');
  if (!mayReadData) return [title, failure({ kind: 'loopback_only' })];
  if (shownIdentity && shownIdentity !== identity) forgetPreviousRole();
  shownIdentity = identity;

  // A link names only a table: a whole script could hide a harmful statement below the visible lines.
  const [keyspace, table] = [query.get('keyspace'), query.get('table')];
  if (keyspace && table) {
    // Otherwise Back or a reload would add the statement again.
    history.replaceState(null, '', href(['cql']));
    // The text box can scroll to the statement only once it is in the document.
    queueMicrotask(() => appendStatement(`SELECT * FROM ${format.quotedName({ keyspace, table })};`));
  }
  listTables();
  return [title, h('div.columns.editor',
    h('div.stack',
      h('section.card', input, h('footer',
        h('div.actions', runButton, stopButton, resumeButton, muted(h('kbd', 'Ctrl'), ' + ', h('kbd', 'Enter'))),
        h('div.actions', h('label', 'Keyspace', keyspaceName), h('label', trace, 'Trace'), h('label', 'Consistency', consistency)))),
      progress,
      outcome,
      results),
    h('section.card', { 'aria-label': 'Tables' }, h('header', h('h2', 'Tables')), tables))];
}
