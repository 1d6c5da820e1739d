// The view and its options are in the URL's fragment, as in #keys?q=flags/, so that a reload or a link keeps them.

export function readRoute() {
  const [, view, query] = location.hash.match(/^#?([^?]*)\??(.*)$/s);
  return { view, options: Object.fromEntries(new URLSearchParams(query)) };
}

export function linkTo(view, options) {
  const query = new URLSearchParams(Object.entries(options).filter(([, value]) => value)).toString().replaceAll("%2F", "/");
  return `#${view}${query && `?${query}`}`;
}

// Changes options of the current view, without an entry in the browser's history for each keystroke.
export function setOptions(changed) {
  const { view, options } = readRoute();
  history.replaceState(history.state, "", linkTo(view, { ...options, ...changed }));
}

// The scroll position and the number of rows belong to the entry of the browser's history, and so survive a reload too.
export const savePosition = (position) => history.replaceState({ ...history.state, ...position }, "");
