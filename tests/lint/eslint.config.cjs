// CommonJS, because only `require` finds the packages that `run` has installed outside the sources.
const js = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "crates/server/admin/assets/**";

module.exports = [
  js.configs.recommended,
  { files: [CONSOLE], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.node } },
];
