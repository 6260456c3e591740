// Rules that keep one thought in each statement. None of them needs types, so the check is quick.
// The paths are relative to the top of the repository, where `npm run lint` starts ESLint.

import typescriptParser from "@typescript-eslint/parser";

export default [
  { ignores: ["clients/typescript/src/openapi.ts"] },
  { files: ["**/*.ts"], languageOptions: { parser: typescriptParser } },
  { files: ["web/src/dashboard/app.js"], languageOptions: { sourceType: "script" } },
  {
    rules: {
      curly: ["error", "all"],
      "no-cond-assign": ["error", "always"],
      "no-multi-assign": "error",
      "no-nested-ternary": "error",
      "no-return-assign": ["error", "always"],
      "no-sequences": ["error", { allowInParentheses: false }],
      "no-unused-expressions": "error",
      "one-var": ["error", "never"],
    },
  },
];
