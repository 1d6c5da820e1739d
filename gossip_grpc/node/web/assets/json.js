// Indents and validates JSON text. JSON.stringify would round large numbers, reorder members and drop repeated ones.

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[[\]{},:]|[^\s"[\]{},:]+/g;
const MAX_DEPTH = 40; // deeper text stays as it is, because its indentation would grow quadratically

// Not so a section of an INI file, or a template.
export const looksLikeJson = (text) => /^\s*(\{(?![{%])|\[\s*([[\]{"']|(-?[\d.]+|true|false|null)\s*([,\]]|$)|$))/.test(text);

// Returns why a text is not JSON, or "" if it is.
export function findJsonError(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}

export const isJsonDocument = (text) => looksLikeJson(text) && !findJsonError(text);

// Changes only the whitespace between the tokens of valid JSON.
export function indentJson(text) {
  const parts = [];
  let depth = 0;
  const newline = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of text.matchAll(TOKENS)) {
    if (token === "{" || token === "[") {
      if (++depth > MAX_DEPTH) return text;
      parts.push(token, newline());
    } else if (token === "}" || token === "]") {
      depth -= 1;
      parts.push(newline(), token);
    } else if (token === ",") {
      parts.push(token, newline());
    } else {
      parts.push(token === ":" ? ": " : token);
    }
  }
  return parts.join("");
}
