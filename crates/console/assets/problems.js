// The rules behind "Needs attention". docs/console.md lists their thresholds.

import * as api from './api.js';
import * as format from './format.js';
import { h, href } from './ui.js';

const TOMBSTONES_PER_CALL = 100;
const HOT_SHARE = 0.05;
const HOT_COUNT = 30;
const HOT_FACTOR = 4;
const HOT_SHARE_OF_ALL = 0.1;
export const LARGE_PARTITION_BYTES = 100 * 2 ** 20;
const FAILED_TASK_MILLIS = 3600_000;

export const tombstonesPerCall = (statement) => statement.tombstones / (statement.calls || 1);

export const isTombstoneHeavy = (statement) => tombstonesPerCall(statement) >= TOMBSTONES_PER_CALL;

export const TOMBSTONE_REMEDY =
  'Restrict the query to a range that excludes deleted rows, or spread them over more partitions.';

export const isRepairOverdue = (age, repair) => age.seconds > 2 * repair.interval_seconds;

/** Returns the partitions that stand out. In a table with few partitions, all have a large share. */
export function hotPartitions(list) {
  const tables = [...Map.groupBy(list, format.tableName).values()];
  const total = format.sum(tables, ([{ count, share }]) => (share ? count / share : 0));
  // Each table's list is in descending order.
  return new Set(tables.flatMap((partitions) => partitions.filter(({ count, share }) =>
    share >= HOT_SHARE && count >= HOT_COUNT &&
    (count >= HOT_FACTOR * partitions.at(-1).count || (partitions.length === 1 && count >= HOT_SHARE_OF_ALL * total)))));
}

const code = (text) => h('code', text);
const problem = (tone, title, detail, target) => ({ tone, title, detail, target });
const keyOf = ({ key }) => (key === null ? 'A partition' : ['Partition ', code(key)]);

/** The tone, title and remedy of each condition that a node gossips. */
const CONDITIONS = {
  disk_low: ['warning', 'is low on disk space', 'Free space before it rejects writes.'],
  disk_full: ['critical', 'has a full disk', 'Free space, for example by clearing snapshots.'],
  disk_stalled: ['critical', 'has a stalled disk', 'Check the device and the kernel log.'],
  disk_failed: ['critical', 'has a failed disk', 'Fix the disk and restart it, or replace it.'],
  too_many_open_files: ['critical', 'is out of file descriptors', 'Raise its open file limit.'],
  suspect_clock: ['critical', 'has a suspect clock', 'Fix its time synchronization.'],
  stale_data: ['warning', 'was rolled back', 'It is being repaired. Keep the other replicas up.'],
  incomplete_ranges: ['warning', 'has lost data', 'It is being repaired. Keep the other replicas up.'],
};

async function nodeProblems({ members, infos }) {
  const problems = [];
  for (const { name, host_id: id, status, conditions } of members) {
    const { result: info, error } = infos.find((node) => node.host_id === id) ?? {};
    const add = (tone, title, ...detail) => problems.push(problem(tone, `Node ${name} ${title}`, detail));
    if (status[0] === 'D') {
      add('critical', 'is down', 'Restart it. If it is lost, start an empty node at its address, or run ',
        code(`helenus removenode ${id}`), '.');
    } else if (error) {
      add('warning', 'does not respond', `${error}. Check its log and its load.`);
    }
    for (const condition of conditions) add(...CONDITIONS[condition]);
    if (!info) continue;
    if (info.failure) add('critical', 'rejects writes', `${info.failure}. Check the disk and restart it.`);
    if (info.state === 'drained') add('warning', 'is drained', 'It serves no requests until it is restarted.');
    if (info.corrupt_sstables.length) {
      const tables = [...new Set(info.corrupt_sstables.map(format.tableName))].join(', ');
      add('critical', `has corrupt SSTables in ${tables}`, 'They are recovered from other replicas. Without ',
        'any, restore a backup or run ', code('helenus scrub'), '.');
    }
  }
  const voters = members.filter((member) => member.votes);
  if (voters.length && 2 * voters.filter((member) => member.status[0] === 'U').length <= voters.length) {
    problems.push(problem('critical', 'Schema and topology changes are blocked',
      'They need a majority of the metadata voters. Restart the nodes that are down.'));
  }
  return problems;
}

async function hintProblems() {
  const hints = api.collect(await api.allNodes('listpendinghints'));
  return [...Map.groupBy(hints, api.nodeName)].map(([name, stored]) => {
    const size = format.bytes(format.sum(stored, (hint) => hint.bytes + hint.pending_bytes));
    return problem('warning', `${size} of hints are waiting for ${name}`,
      'The node missed writes. They are delivered while it is up, and repair covers any that expire.');
  });
}

async function repairProblems() {
  const repair = await api.admin('repairstatus');
  const overdue = repair.tables.filter((age) => isRepairOverdue(age, repair));
  if (!overdue.length) return [];
  const oldest = format.seconds(format.max(overdue, (age) => age.seconds));
  return [problem('warning', `Repair is overdue for ${format.plural(overdue.length, 'table')}`,
    [`The oldest range has waited ${oldest}, and keeps its tombstones. `,
      repair.enabled ? 'Bring all replicas up' : ['Set ', code('repair.enabled')], ', or run ', code('helenus repair'), '.'],
    href(['tables'], { sort: 'Repair' }))];
}

async function taskProblems() {
  const [tasks, operations] = await Promise.all([api.allNodes('listtasks'), api.admin('operations')]);
  const failed = api.collect(tasks).filter((task) => task.state === 'failed' &&
    Date.now() - task.started_at_micros / 1000 - task.elapsed_millis < FAILED_TASK_MILLIS);
  return [
    ...[...Map.groupBy(failed, (task) => task.kind)].map(([kind, group]) =>
      problem('warning', `${format.plural(group.length, `${kind} task`)} failed in the last hour`,
        `${group.at(-1).node}: ${group.at(-1).error}`, href(['tasks']))),
    ...operations.filter((operation) => operation.waiting).map(({ kind, subject, waiting }) =>
      problem('warning', `The ${kind} of ${subject} is waiting`, waiting, href(['tasks']))),
  ];
}

async function statementProblems() {
  const { statements } = await api.statementStats();
  const heavy = statements.filter(isTombstoneHeavy).sort((a, b) => b.tombstones - a.tombstones);
  return heavy.map((statement) =>
    problem('warning', `A statement scans ${format.count(tombstonesPerCall(statement))} tombstones per call`,
      code(statement.statement), href(['statements', statement.id])));
}

async function partitionProblems() {
  const top = await api.topPartitions();
  const period = format.seconds(top.window_millis / 1000);
  const hot = (kind) => [...Map.groupBy(hotPartitions(top[kind]), format.tableName)].map(([table, [first, ...others]]) =>
    problem('warning', `Hot partition in ${table}`,
      [keyOf(first), ` received ${format.percent(first.share)} of the table’s ${kind} in the last ${period}.`,
        others.length ? ` Also hot: ${format.plural(others.length, 'other partition')}.` : ''],
      href(['partitions'], { filter: table })));
  const large = top.large.filter((partition) => partition.bytes >= LARGE_PARTITION_BYTES).map((partition) =>
    problem('warning', `Large partition in ${format.tableName(partition)}`,
      [keyOf(partition), ` holds ${format.bytes(partition.bytes)}.`], href(['partitions'])));
  return [...hot('reads'), ...hot('writes'), ...large];
}

/** Returns the problem, if any, of `errors` failures among the last minute's `requests`. */
export function errorProblems(errors, requests) {
  if (errors < 10 || errors < requests / 1000) return [];
  return [problem('warning', `${format.count(errors)} requests failed in the last minute`,
    'See which statements fail. Requests that cannot be parsed or prepared may not be listed.',
    href(['statements'], { sort: 'Errors' }))];
}

const CHECKS = {
  nodes: nodeProblems,
  hints: hintProblems,
  statements: statementProblems,
  partitions: partitionProblems,
  repair: repairProblems,
  tasks: taskProblems,
};

/** Runs every check. One that fails is a problem itself, so that it is never taken for health. */
export async function findProblems(cluster) {
  const found = await Promise.all(Object.entries(CHECKS).map(([subject, check]) =>
    check(cluster).catch((error) => {
      if (error.kind === 'unreachable') throw error;
      return [problem('warning', `Cannot check ${subject}`, error.message)];
    })));
  return found.flat();
}
