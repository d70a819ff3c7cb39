// The editor's text and keyspace. Each tab has its own, and keeps them when it is reloaded.

const saved = JSON.parse(sessionStorage.draft ?? '{}');

export const draft = { text: saved.text ?? '', keyspace: saved.keyspace ?? null };

let isStored = true;

export const hasPassword = () => /password/i.test(draft.text);

/** Returns whether the text would survive a reload. */
export const isDraftStored = () => isStored;

/** Changes the given fields. A text with a password is not stored, because browsers write that to disk. */
export function updateDraft(fields) {
  Object.assign(draft, fields);
  isStored = !hasPassword();
  try {
    sessionStorage.draft = JSON.stringify(isStored ? draft : { keyspace: draft.keyspace });
  } catch {
    // The text exceeds the browser's quota. An older draft must not return in its place.
    sessionStorage.removeItem('draft');
    isStored = false;
  }
}
