// The Preact and htm setup that all other modules import. Interpolated text always becomes a text node, never markup.
import { h, render, Fragment } from "./vendor/preact.js";
import { useCallback, useEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";

// Bidirectional control characters in a name would reorder the page's text after it, so they are shown as escapes, as
// on the command line.
const BIDI_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

export function visible(text) {
  return text.replace(BIDI_CONTROLS, (mark) => `\\u${mark.codePointAt(0).toString(16).padStart(4, "0")}`);
}

const shown = (child) => (typeof child === "string" ? visible(child) : Array.isArray(child) ? child.map(shown) : child);

// Escape the text and title of an element. A textarea's content is being edited, so it is left unchanged.
function element(kind, attributes, ...children) {
  const given = typeof kind === "string" && attributes?.title ? { ...attributes, title: visible(attributes.title) } : attributes;
  return h(kind, given, ...(kind === "textarea" ? children : children.map(shown)));
}

export const html = htm.bind(element);
export { render, Fragment, useCallback, useEffect, useMemo, useRef, useState };
