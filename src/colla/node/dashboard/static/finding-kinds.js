// `make docs` generates this file from `model/finding_kinds.py`.

const PANELS = new Map([
  ['files_damaged', 'damage'],
  ['service_purged', 'loss'],
  ['token_expiring', 'tokens'],
  ['token_suspended', 'tokens'],
  ['upgrade_offered', 'upgrade'],
  ['writes_set_aside', 'loss'],
  ['copy_damaged', 'damage'],
  ['device_lost_access', 'tokens'],
  ['recovery_file_used', 'loss'],
  ['recovery_unfinished', 'loss'],
  ['base_url_proposed', 'domains'],
  ['base_url_unbound', 'domains'],
  ['root_key_kept', 'tokens'],
  ['token_unencrypted', 'tokens'],
  ['upgrade_failed', 'upgrade'],
  ['upgrade_stalled', 'upgrade'],
  ['name_conflict', 'domains'],
  ['container_failing', 'service'],
  ['transfer_not_final', 'service'],
  ['transfer_offered', 'handover'],
])
const NOTICES = [
  'full_guarantee',
]

/** The `panel` of a finding's kind, if it has one. */
export const findPanel = finding => PANELS.get(finding.code)
/** Whether an alert is sent once and never resolved. */
export const isNotice = alert => NOTICES.includes(alert.code)
