// The Cluster view's answer to "will the disk fill, and is the log backed up?".

import { cluster, ownNode } from './cluster.js'
import { BACKUP_PREFIX, consumers, firstId, lacksDeletedEntries, stateOf } from './consumers.js'
import { createElement, drawList, find, setText } from './dom.js'
import { formatAge, formatBytes, formatCount, formatEntries } from './format.js'
import { ageMs, lookUpEntry } from './metadata.js'

const BACKUP_DELAY_MS_MAX = 15 * 60_000 // `replog doctor` warns after the same time

const lastDescriptions = new Map() // by the name of the backup

export function drawStorage() {
  // A token that is limited to some topics gets no storage, and sees no backups either.
  find('#storage').hidden = !cluster.nodes.some(node => node.storage)
  if (find('#storage').hidden) return
  drawList(find('#disks'), cluster.nodes, {
    key: node => node.url,
    create: createDisk,
    draw: drawDisk,
  })
  drawRetention()
  drawBackups()
}

const createDisk = () =>
  createElement('li', {}, createElement('b'), createElement('span'), createElement('span'))

function drawDisk(row, { name, is_up, status, storage }) {
  const [label, log, free] = row.children
  const isKnown = storage?.log_bytes != null
  setText(label, name)
  setText(
    log,
    isKnown ? `log ${formatBytes(storage.log_bytes)}` : is_up ? 'not reported' : 'unknown',
  )
  const freeText = isKnown ? `${formatBytes(storage.free_bytes)} free` : ''
  setText(free, status === 'disk-full' ? 'disk full' : freeText)
  free.className = status === 'disk-full' ? 'failure' : ''
}

function drawRetention() {
  const source = [cluster.master, ownNode(), ...cluster.nodes].find(node => node?.storage)
  const { retention, retention_paused } = source.storage
  const origin = source === cluster.master ? '' : ` (as set on ${source.name}, not on a master)`
  setText(find('#retention'), `${retention[0].toUpperCase()}${retention.slice(1)}${origin}.`)
  setText(find('#retention-pause'), retention_paused ? `Paused: ${retention_paused}.` : '')
}

function drawBackups() {
  const backups = consumers.list?.filter(consumer => stateOf(consumer) === 'backup') ?? []
  find('#no-backup').hidden = !consumers.list || backups.length > 0
  setText(find('#backups-error'), consumers.error && `Not up to date. ${consumers.error}`)
  drawList(find('#backups'), backups, {
    key: backup => backup.consumer,
    create: ({ consumer }) =>
      createElement(
        'li',
        {},
        createElement('b', {}, consumer.slice(BACKUP_PREFIX.length)),
        ' ',
        createElement('span'),
      ),
    draw: (row, backup) => {
      const { text, kind } = describeBackup(backup)
      setText(row.lastChild, `${text}.`)
      row.className = kind
    },
  })
}

/** Return what a backup lacks as a `text` that follows its name, and the class for it as `kind`. */
export function describeBackup(backup) {
  // A running backup needs a look-up after each upload, during which its text must not flicker.
  const description = describeGap(backup) ??
    lastDescriptions.get(backup.consumer) ?? {
      text: `lacks ${formatEntries(backup.lag)}`,
      kind: '',
    }
  lastDescriptions.set(backup.consumer, description)
  return description
}

/** Like `describeBackup`, but return null while the oldest missing entry is being looked up. */
function describeGap(backup) {
  const nextId = backup.handled_id + 1
  if (lacksDeletedEntries(backup)) {
    const ids = `${formatCount(nextId)} to ${formatCount(firstId() - 1)}`
    return { text: `lacks entries ${ids}, which have been deleted`, kind: 'failure' }
  }
  if (!backup.lag) return { text: 'has every entry', kind: '' }
  const oldest = lookUpEntry(nextId)
  if (oldest === undefined) return null
  const text = `lacks ${formatEntries(backup.lag)}`
  if (!oldest?.time) return { text: `${text} of unknown age`, kind: '' }
  return {
    text: `${text}, ${backup.lag > 1 ? 'the oldest ' : ''}stored ${formatAge(ageMs(oldest))} ago`,
    kind: ageMs(oldest) > BACKUP_DELAY_MS_MAX ? 'warning' : '',
  }
}
