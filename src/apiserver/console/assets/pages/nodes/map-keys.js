// Moves through the map by keyboard. Rows are found by position, because their length depends on the window.

/** How many options on one side are searched for the next row. It exceeds two rows of the widest map. */
const MAX_SEARCHED = 400;
/** A step to another row counts this many times as much as the same distance sideways. */
const ROW_WEIGHT = 100;

/**
 * Returns the option to which a key moves the selection, or `null` if the key has no such meaning. Arrows move by one
 * option, Page Up and Page Down by one group, and Home and End to the ends. At an edge, the result is `current`.
 *
 * @param {string} key
 * @param {Element} listbox Its children are the groups.
 * @param {Element} current
 * @returns {?Element}
 */
export function optionAfterKey(key, listbox, current) {
  const options = [...listbox.querySelectorAll("[role=option]")];
  const index = options.indexOf(current);
  const group = current.closest("[role=group]");
  const firstOf = (other) => other?.querySelector("[role=option]");
  const moves = {
    ArrowLeft: () => options[index - 1],
    ArrowRight: () => options[index + 1],
    ArrowUp: () => nearest(current, options.slice(Math.max(0, index - MAX_SEARCHED), index), -1),
    ArrowDown: () => nearest(current, options.slice(index, index + MAX_SEARCHED), 1),
    PageUp: () => firstOf(group.previousElementSibling),
    PageDown: () => firstOf(group.nextElementSibling),
    Home: () => options[0],
    End: () => options.at(-1),
  };
  return Object.hasOwn(moves, key) ? (moves[key]() ?? current) : null;
}

/** Returns the candidate that is nearest to `current` in the row below (`direction` 1) or above (-1). */
function nearest(current, candidates, direction) {
  const from = current.getBoundingClientRect();
  let best = { option: null, distance: Infinity };
  for (const option of candidates) {
    const to = option.getBoundingClientRect();
    const rise = (to.top - from.top) * direction;
    const distance = rise * ROW_WEIGHT + Math.abs(to.left - from.left);
    if (rise > 1 && distance < best.distance) best = { option, distance };
  }
  return best.option;
}
