// The entry point: login, the navigation and routing.

import * as api from './api.js';
import { time } from './format.js';
import { clearEditor, confirmLogOut, editorPage } from './pages/editor.js';
import { overviewPage } from './pages/overview.js';
import { partitionsPage } from './pages/partitions.js';
import { statementsPage } from './pages/statements.js';
import { tablesPage } from './pages/tables.js';
import { tasksPage } from './pages/tasks.js';
import { empty, h, href, icon, link, loading, notice, pause, render } from './ui.js';

// A page is a function of `{ path, query, signal }` that returns its elements.
const PAGES = new Map([
  ['overview', ['Overview', overviewPage]],
  ['statements', ['Statements', statementsPage]],
  ['partitions', ['Partitions', partitionsPage]],
  ['tables', ['Tables', tablesPage]],
  ['tasks', ['Tasks', tasksPage]],
  ['cql', ['CQL editor', editorPage]],
]);

const navigation = h('nav', { 'aria-label': 'Pages' });
const banner = h('div.banner', { role: 'alert' });
const main = h('main.stack', { tabindex: -1 });
const brand = () => h('div.brand', h('img', { src: 'icon.svg', alt: '' }), 'Helenus');
let currentPage = new AbortController();
let lastContact = Date.now();

function parseLocation() {
  const [, path, search] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const query = new URLSearchParams(search);
  try {
    return { path: (path || 'overview').split('/').map(decodeURIComponent), query };
  } catch {
    return { path: [path], query };
  }
}

function route() {
  if (!main.isConnected) return;
  currentPage.abort();
  currentPage = new AbortController();
  const { path: [name, ...path], query } = parseLocation();
  const notFound = () => [empty('This page does not exist', link(['overview'], 'Go to the overview'))];
  const [title, page] = PAGES.get(name) ?? ['Not found', notFound];
  document.title = `${title} · ${api.session.cluster_name} · Helenus`;
  render(navigation, [...PAGES].map(([key, [label]]) =>
    h('a', { href: href([key]), 'aria-current': key === name && 'page' }, icon(key), label)));
  main.replaceChildren(...page({ path, query, signal: currentPage.signal }));
  (main.querySelector('textarea') ?? main).focus({ preventScroll: true });
  scrollTo(0, 0);
}

function toggleTheme() {
  const root = document.documentElement;
  const isDark = getComputedStyle(root).colorScheme === 'dark';
  root.dataset.theme = localStorage.theme = isDark ? 'light' : 'dark';
  dispatchEvent(new Event('themechange'));
}

async function logOut() {
  if (!confirmLogOut()) return;
  try {
    await api.logOut();
  } catch (error) {
    // The banner reports a failure, and the session then remains visible.
    if (error.kind !== 'no_session') return;
  }
  clearEditor();
  location.reload();
}

function showConsole() {
  const { cluster_name: cluster, role, version } = api.session;
  const sidebar = h('aside.sidebar',
    brand(),
    h('div.cluster', h('div.muted', 'Cluster'), h('strong', cluster)),
    navigation,
    h('footer',
      role
        ? h('div.account', h('strong', { title: role }, role), h('button', { onclick: logOut }, 'Log out'))
        : h('div.muted', 'Authentication is not enforced'),
      h('div.account', h('span.muted', `Version ${version}`),
        h('button', { onclick: toggleTheme, 'aria-label': 'Switch between light and dark' }, icon('theme')))));
  document.body.replaceChildren(sidebar, h('div.content', banner, main));
  route();
}

function showGate(...content) {
  currentPage.abort();
  document.title = 'Helenus';
  document.body.replaceChildren(h('main.gate', h('div.card.stack', brand(), content)));
}

function showLogin(message, alternative) {
  const role = h('input', { name: 'role', autocomplete: 'username', autocapitalize: 'none', required: true });
  const password = h('input', { type: 'password', autocomplete: 'current-password', required: true });
  const button = h('button.primary', 'Log in');
  const status = h('div', { role: 'alert' }, message && notice('warning', message));
  async function onsubmit(event) {
    event.preventDefault();
    button.disabled = true;
    try {
      await api.logIn(role.value, password.value);
      showConsole();
    } catch (error) {
      render(status, notice('critical', error.message));
      password.focus();
    }
    password.value = '';
    button.disabled = false;
  }
  showGate(h('form.stack', { onsubmit },
    h('p.muted', `Log in to ${location.host} with a database role.`),
    h('label', 'Role', role), h('label', 'Password', password), status, button), alternative);
  role.focus();
}

/** Lets the user decide whether the tab takes over `current`, which has another role or node. */
function showOtherSession(current) {
  const { role, host_id: hostId, cluster_name: cluster } = current;
  const button = h('button', { onclick: start }, role ? `Continue as ${role}` : 'Continue');
  let message = role ? `This browser is now logged in as ${role}.` : 'The node no longer requires a login.';
  if (hostId !== api.session.host_id) message = `This address now leads to another node, in the cluster ${cluster}.`;
  if (role) showLogin(message, button);
  else showGate(notice('warning', message), button);
}

async function start() {
  for (;; await pause(2000)) {
    try {
      await api.openSession();
      return showConsole();
    } catch (error) {
      if (error.kind === 'no_session') return showLogin();
      if (error.kind === 'forbidden') return showGate(notice('critical', error.message));
      showGate(notice('warning', error.message), loading('Waiting for the node…'));
    }
  }
}

api.events.addEventListener('reachable', () => {
  lastContact = Date.now();
  render(banner);
});
api.events.addEventListener('unreachable', () => {
  render(banner, notice('critical',
    h('strong', `The node at ${location.host} is not responding. `),
    `This page shows its data from ${time(lastContact)}. Every other node serves the same console.`));
});
api.events.addEventListener('expired', ({ detail: current }) => {
  if (!main.isConnected) return;
  if (current) showOtherSession(current);
  else showLogin('Your session has ended. Log in again.');
});
addEventListener('hashchange', route);
if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
start();
