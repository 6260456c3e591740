// A real provider of OpenID Connect, and the steps of a person who signs on with it.
import { generateKeyPairSync } from "node:crypto";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { text } from "node:stream/consumers";
import { json, nodes } from "./support.mjs";

/** Has the characters on whose encoding providers disagree. */
export const CLIENT_SECRET = "open sesame~+:%/&";

/** Imports a package that scripts/setup.sh has installed. */
export const tool = (name) => import(createRequire(`${process.env.TEST_TOOLS}/`).resolve(name));

/** Makes a provider known to the cluster. */
export function register(name, issuer, ...flags) {
  const file = `${process.env.TEST_FOLDER}/client-secret.txt`;
  writeFileSync(file, `${CLIENT_SECRET}\n`);
  return json(
    "sso",
    "set",
    name,
    "--issuer",
    issuer,
    "--client-id",
    "sched",
    "--client-secret-file",
    file,
    ...flags,
  );
}

/**
 * Starts oidc-provider and makes it known to the cluster, without rules. `people` has the groups of
 * each person: `{ ann: ['ops'] }`. It ends with the script, or with `stop()`.
 */
export async function startProvider(
  people,
  { name = "company", authentication = "client_secret_post" } = {},
) {
  const { default: Provider } = await tool("oidc-provider");
  const server = createServer().unref();
  await new Promise((ready) => server.listen(0, "127.0.0.1", ready));

  // Another site than that of the nodes, as in real life.
  const issuer = `http://localhost:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [
      {
        client_id: "sched",
        client_secret: CLIENT_SECRET,
        token_endpoint_auth_method: authentication,
        redirect_uris: nodes.map((node) => `https://${node}/sign-on/${name}`),
      },
    ],
    clientAuthMethods: [authentication],
    pkce: { required: () => true },
    jwks: {
      keys: [
        generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" }),
      ],
    },
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    ttl: { AccessToken: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
    // Its own pages load a font from the internet.
    features: { devInteractions: { enabled: false } },
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({
        sub,
        email: `${sub}@example.org`,
        email_verified: true,
        groups: people[sub],
      }),
    }),
  });

  const serve = provider.callback();
  server.on("request", async (request, response) => {
    if (!request.url.startsWith("/interaction/")) return serve(request, response);
    if (request.method === "GET") {
      return response
        .setHeader("content-type", "text/html")
        .end('<form method="post"><input name="person"><button>Continue</button></form>');
    }

    const accountId = new URLSearchParams(await text(request)).get("person");
    const grant = new provider.Grant({ accountId, clientId: "sched" });
    grant.addOIDCScope((await provider.interactionDetails(request, response)).params.scope);
    await provider.interactionFinished(request, response, {
      login: { accountId },
      consent: { grantId: await grant.save() },
    });
  });

  return { ...(await register(name, issuer)), stop: () => server.close().closeAllConnections() };
}

/** Fills the provider's form, and waits for the page of the cluster that follows. */
export async function identify(page, person) {
  await page.fill("[name=person]", person);
  await page.click("button");
  await page.waitForURL((url) => url.protocol === "https:");
}

/**
 * Opens a page of the dashboard in a browser that is not logged in, and signs on. The browser needs
 * `ignoreHTTPSErrors`.
 */
export async function signOn(
  page,
  person,
  { url = `https://${nodes[0]}/`, name = "company" } = {},
) {
  await page.goto(url);
  await page.getByRole("link", { name: `Sign on with ${name}` }).click();
  await identify(page, person);
}
