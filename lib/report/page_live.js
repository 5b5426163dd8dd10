/* The run page of an unchanged program: what it leads with, the output, and how it stays current.
   It stands between page_charts.js and page.js in the same function. */
const NOW = R.status === 'running' && D.status || {};      // the coordinator's status, if it wrote this page
const KEPT = history.state || {};                          // from before the last update
const LOOK_MS = 3000, QUIET_MS = 2500, SILENT_S = 60;
/* The reader's clock need not agree with the run's. An update that was seen at once tells the difference. */
const ageSeconds = () => Math.max((Date.now() - (KEPT.clockAheadMs || 0) - Date.parse(D.as_of)) / 1000, 0);
const isSilent = () => R.status === 'running' && ageSeconds() > SILENT_S;
const roughly = (t) => t < 60 ? `${Math.round(t)} s` : span(t);

/* ---- the lead ---- */
const gauge = (share, name) => h('span', { class: 'gauge', 'aria-hidden': 'true' },
  h('i', { style: `width:${(100 * Math.min(share, 1)).toFixed(1)}%;background:${colour(name)}` }));
function leadTile(label, value, under, more = {}) {
  return h('div', { class: more.kind }, h('dt', {}, label), h('dd', { class: more.tone }, value),
    more.gauge ? h('dd', {}, more.gauge) : null, h('dd', { class: 'under' }, under));
}
/* Why no step can end now. */
function waits() {
  const isLate = (site) => is(site.waited_seconds) || (site.awaited && NOW.phase !== 'starting' && !NOW.before_first_step);
  return [NOW.waiting, ...(NOW.sites || []).map((site) => site.waits_for ? `Site ${site.name} waits for ${site.waits_for}`
    : is(site.awaited_rank) ? `The other ranks wait for rank ${site.awaited_rank} at site ${site.name}`
    : isLate(site) || (site.awaited && !site.up) ? `The run waits for site ${site.name}` : null)].filter(Boolean);
}
function lossTile() {
  const hasNan = (R.notices || []).some((n) => /^(weights|loss)_not_finite$/.test(n.kind) && !n.resolved);
  if (!is(S.newest_loss)) return leadTile('Loss', '–', R.steps ? 'the program has logged none' : 'no step yet');
  return leadTile('Loss', number(S.newest_loss), `as of step ${grouped(S.newest_loss_step)}${hasNan ? ', but see the notices' : ''}`,
    { tone: hasNan ? 'bad' : null });
}
function progressTile() {
  const done = R.steps, all = R.planned_steps;
  if (!all || done > all) return leadTile('Progress', plural(done, 'step'), R.status === 'completed' ? 'finished' : 'the total is not known');
  return leadTile('Progress', `${Math.floor(100 * done / all)} %`, `step ${grouped(done)} of ${grouped(all)}`, { gauge: gauge(done / all, 'accent') });
}
function timeTile() {
  if (R.status !== 'running') return leadTile('Duration', span(R.wall_seconds), since.trim() || 'of all starts');
  const why = isSilent() || !D.status ? 'not known' : waits().length ? 'the run waits' : NOW.before_first_step ? 'the program is starting'
    : !R.planned_steps ? 'the total is not known' : !is(NOW.eta_seconds) ? 'not measured yet' : null;
  if (why) return leadTile('Time left', '–', why);
  return leadTile('Time left', roughly(Math.max(NOW.eta_seconds - ageSeconds(), 0)), `until about ${when(Date.parse(D.as_of) + 1000 * NOW.eta_seconds).replace(/:\d\d UTC/, ' UTC')}`);
}
function copyTile() {
  const c = R.checkpoint;
  if (!c) return leadTile('Newest copy', 'none', R.status === 'running' ? 'a failure would cost all steps' : 'no save was copied', { tone: R.steps ? 'warn' : null });
  const step = `step ${grouped(c.step)}`, places = [...c.verified_sites || [], ...(c.stores || []).filter((x) => x.verified).map(() => 'a store')];
  if (c.doubt) return leadTile('Newest copy', step, `but ${c.doubt}`, { tone: 'warn' });
  const hasAge = is(NOW.copy_age_seconds) && NOW.checkpoint.step === c.step && !isSilent(), isShort = places.length < c.replicas;
  return leadTile('Newest copy', hasAge ? `${roughly(NOW.copy_age_seconds + ageSeconds())} old` : step,
    `${hasAge ? `${step}, ` : ''}at ${places.join(', ') || 'no site'}${isShort ? ` (${places.length} of ${c.replicas} copies)` : ''}`, { tone: isShort ? 'warn' : null });
}
function idleTile() {
  const sites = world.sites.filter((site) => site.ranks);
  if (sites.length < 2) return null;
  const shares = (NOW.step_seconds || SPLIT || {}).idle_share || {};
  const isAway = (name) => (NOW.sites || []).some((site) => site.name === name && (site.away || !site.takes_part));
  const rows = sites.map(({ name }) => {
    const share = !isAway(name) && is(shares[name]) ? shares[name] : null;
    return [h('span', {}, name), gauge(share || 0, 'between'), h('b', {}, isAway(name) ? 'away' : percent(share, 0))];
  });
  return leadTile('Idle', rows.flat(), `waiting for the link or another site${NOW.step_seconds ? ', lately' : ''}`, { kind: 'idle' });
}
const banner = (tone, title, texts) => h('div', { class: `card failure ${tone}`, role: 'status' }, h('h3', {}, title), texts.map((text) => h('p', {}, text)));
const leadTiles = () => h('dl', { class: 'card tiles lead' }, lossTile(), progressTile(), timeTile(), copyTile(), idleTile());
function leadParts() {
  const silence = isSilent() && banner('warn', 'No news from the run', [`The run last wrote this page at ${when(D.as_of)}. ` +
    'It may have been killed, or this file is a copy. `viaduct status` shows its state.']);
  const stands = waits().length && banner('warn', is(NOW.step_age_seconds) && R.steps ? `No step for ${roughly(NOW.step_age_seconds)}` : 'Waiting', waits());
  return [silence || stands, NOW.alarm && banner('', 'Warning', [NOW.alarm]), leadTiles()].filter(Boolean);
}
const lead = () => h('div', { id: 'lead' }, leadParts());

/* ---- output ---- */
function output() {
  const ranks = D.output || [];
  if (!ranks.length) return section('Output', h('div', { class: 'card soft' }, 'The run directory has no output of the program.'));
  const body = h('pre', { class: 'mono scroll tall output', tabindex: '0', role: 'region', 'aria-label': 'Last lines' });
  const choice = h('div', { class: 'choice', role: 'group', 'aria-label': 'Which rank' });
  const show = (button, rank) => {
    for (const b of choice.children) b.setAttribute('aria-pressed', b === button);
    body.textContent = rank.withheld ? `Site ${rank.site} does not send its output, because ${rank.withheld}.` : rank.lines.join('\n');
    body.scrollTop = body.scrollHeight;
  };
  for (const rank of ranks) {
    const button = h('button', { type: 'button' }, `${rank.site}/${rank.index}`);
    button.addEventListener('click', () => show(button, rank));
    choice.append(button);
  }
  show(choice.firstChild, ranks[0]);
  return section('Output', h('div', { class: 'card' }, h('div', { class: 'chart-head' }, h('h3', {}, 'Last lines'), choice), body));
}

/* ---- updates ---- */
/* Each control by a name that it also has after an update, when other parts may have appeared. */
function controls() {
  const found = new Map(), counts = new Map();
  for (const e of page.querySelectorAll('summary, button, .scroll, .plot')) {
    const place = [e.closest('section')?.getAttribute('aria-label'), e.closest('.card')?.querySelector('h3')?.textContent.replace(/\d+/g, ''),
      e.closest('details') ? 'folded' : '', e.tagName, e.closest('.choice') ? e.textContent.replace(/ \(\d+\)$/, '') : e.className].join('|');
    counts.set(place, (counts.get(place) || 0) + 1);
    found.set(`${place}|${counts.get(place)}`, e);
  }
  return found;
}
const followsEnd = (e) => e.matches('.output') && e.scrollTop + e.clientHeight >= e.scrollHeight - 2;
function viewNow() {
  return Object.fromEntries([...controls()].map(([name, e]) => [name, { open: e.matches('details[open] > summary'), pressed: e.matches('.choice [aria-pressed=true]'),
    focus: e === document.activeElement, top: followsEnd(e) ? null : e.scrollTop, left: e.scrollLeft }]));
}
function restoreView() {
  const each = (act) => controls().forEach((e, name) => act(e, (KEPT.view || {})[name] || {}));
  each((e, was) => {
    if (was.open) e.parentElement.open = true;
    if (was.pressed && e.getAttribute('aria-pressed') !== 'true') e.click();
  });
  each((e, was) => {
    if (e.matches('.scroll')) e.scrollTo(was.left || 0, was.top ?? (e.matches('.output') ? e.scrollHeight : 0));
    if (was.focus) e.focus({ preventScroll: true });
  });
  /* The browser scrolls back late, and not always. A reload by the reader is left to it. */
  if (KEPT.scrolled) scrollTo(...KEPT.scrolled);
  history.replaceState({ ...KEPT, scrolled: null }, '');
  addEventListener('load', () => setTimeout(() => { history.scrollRestoration = 'auto'; }));
}
/* A page from a disk may not read files. But it may load itself into a frame, which then only tells when it was made.
   A blind reload would end on an error page whenever the file is out of reach. */
function look(onNews) {
  const url = new URL(location.href);
  url.searchParams.set('look', Date.now());
  const frame = h('iframe', { name: LOOK_FRAME, src: url, hidden: '' });
  document.querySelector('iframe')?.remove();
  document.body.append(frame);
  window.onmessage = (e) => e.source === frame.contentWindow && onNews(e.data);
}
function stayCurrent() {
  let isPaused = false, wasSilent = isSilent(), busyAt = 0, sameAt = Date.now(), lookAt = Date.now() + LOOK_MS;
  const pill = page.querySelector('.pill'), word = pill.textContent, age = h('span'), pause = h('button', { type: 'button', class: 'link' });
  const isSelecting = () => !getSelection().isCollapsed;
  function showAge() {
    age.textContent = `, ${roughly(ageSeconds())} ago${isSelecting() ? ' · updates wait while text is selected' : ''} · `;
    pause.textContent = isPaused ? 'Resume updates' : 'Pause updates';
    if (isPaused || isSelecting()) return;
    const silent = isSilent();
    if (silent === wasSilent) page.querySelector('.lead').replaceWith(leadTiles());
    else document.getElementById('lead').replaceChildren(...leadParts());
    wasSilent = silent;
    pill.textContent = silent ? 'No news' : word;
    pill.classList.toggle('warn', silent);
  }
  function onNews(made) {
    const seenAtOnce = Date.now() - sameAt < 5 * LOOK_MS;
    if (made === D.made) sameAt = Date.now();
    if (made === D.made || isPaused || isSelecting() || Date.now() - busyAt < QUIET_MS) return;
    history.replaceState({ view: { ...KEPT.view, ...viewNow() }, scrolled: [scrollX, scrollY],
      clockAheadMs: seenAtOnce ? Date.now() - Date.parse(made) : KEPT.clockAheadMs }, '');
    history.scrollRestoration = 'manual';
    location.reload();
  }
  function everySecond() {
    if (document.hidden) return;
    if (R.status === 'running') showAge();
    if (isPaused || Date.now() < lookAt) return;
    lookAt = Date.now() + (R.status === 'running' ? LOOK_MS : 3 * LOOK_MS);       // a run that has ended may be resumed
    look(onNews);
  }
  for (const kind of ['pointermove', 'pointerdown', 'keydown', 'wheel', 'touchmove'])
    addEventListener(kind, () => { busyAt = Date.now(); }, { passive: true });
  pause.addEventListener('click', () => { isPaused = !isPaused; showAge(); });
  if (R.status === 'running') {
    page.querySelector('.head + p').append(age, pause);
    showAge();
  }
  restoreView();
  setInterval(everySecond, 1000);
}
