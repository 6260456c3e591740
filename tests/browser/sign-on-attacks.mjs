// oauth2-mock-server gives wrong answers. Each gets a clear error, and no token.
import { register, tool } from "./provider.mjs";
import { assert, cli, json, nodes, test } from "./support.mjs";

const { OAuth2Server } = await tool("oauth2-mock-server");
const server = new OAuth2Server();
await server.issuer.keys.generate("RS256", { kid: "key" });
await server.start(0, "127.0.0.1");

const seconds = () => Math.floor(Date.now() / 1000);
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
/** Changes the parts of an ID token after it was signed. */
const forged = (change) => ({
  response: ({ body }) => (body.id_token = change(body.id_token.split(".")).join(".")),
});
const otherSubject = forged(([header, claims, signature]) => [
  header,
  encode({ ...JSON.parse(Buffer.from(claims, "base64url")), sub: "root" }),
  signature,
]);

let fault = {};
server.service.on("beforeAuthorizeRedirect", ({ url }) => fault.redirect?.(url));
server.service.on("beforeTokenSigning", ({ payload }) =>
  Object.assign(payload, { realm: { roles: ["ops"] }, staff: true }, fault.claims),
);
server.service.on("beforeResponse", (response) => fault.response?.(response));
server.service.on("beforeUserinfo", ({ body }) => Object.assign(body, fault.userinfo));

await test("attacks on sign-on", async (open) => {
  const issuer = server.issuer.url;
  await assert.rejects(register("mock", `${issuer}/`), /calls itself/);
  await assert.rejects(register("mock", `${issuer}/other`), /404/);
  await assert.rejects(register("mock", "http://id.example.org"), /not an https address/);
  await assert.rejects(register("a/b", issuer), /letters/);
  assert.deepEqual(await json("sso", "list"), []);

  await register("mock", issuer);
  await register("other", issuer);
  const allow = (line) => cli("sso", "allow", "mock", ...line.split(" "));
  await assert.rejects(allow("a=b --role worker"), /not for people/);
  await assert.rejects(allow("a=b --role submitter --tasks t"), /only the role runner/);
  await allow("realm.roles=ops staff=true --role viewer");
  await allow("email=ann@example.org --role viewer");

  /**
   * Signs on in a new browser, and returns the problem, or the page that follows. A page of an
   * earlier attempt would notice the loss of its cookie, and go to the login form in the middle of
   * this one.
   */
  async function attempt(given, path = "mock") {
    fault = given;
    const context = await open({ ignoreHTTPSErrors: true });
    const page = await context.newPage();
    await page.goto(`https://${nodes[0]}/sign-on/${path}`);
    const result = page.url().includes("/sign-on/")
      ? await page.textContent("#problem")
      : page.url();
    await context.close();
    return result;
  }

  let stolen;
  const unverified = { claims: { staff: false, email: "ann@example.org" } };
  for (const [given, expected] of [
    [{ claims: { iss: "https://id.example.org" } }, /another issuer/],
    [{ claims: { aud: "wiki" } }, /another audience/],
    [{ claims: { aud: undefined } }, /invalid.*aud/],
    [{ claims: { aud: ["wiki", "sched"], azp: "wiki" } }, /another party/],
    [{ claims: { sub: undefined } }, /invalid.*sub/],
    [{ claims: { nonce: "old" } }, /nonce/],
    [{ claims: { nonce: undefined } }, /nonce/],
    [{ claims: { exp: seconds() - 90 } }, /expired at 20.*clock says 20/],
    [{ claims: { exp: undefined } }, /no expiry/],
    [{ claims: { iat: 1e300 } }, /valid from/],
    [{ claims: { nbf: seconds() + 3000 } }, /valid from/],
    [otherSubject, /not signed with a key/],
    [
      forged(([, ...rest]) => [encode({ alg: "RS256", kid: "unknown" }), ...rest]),
      /not signed with a key/,
    ],
    [
      forged(([, ...rest]) => [encode({ alg: "HS256", kid: "key" }), ...rest]),
      /expected RS256 or ES256/,
    ],
    [forged(([, claims]) => [encode({ alg: "none" }), claims, ""]), /cannot be read/],
    [forged(() => ["x".repeat(300_000)]), /more than \d+ bytes/],
    [
      {
        response: (response) =>
          Object.assign(response, { statusCode: 401, body: { error: "invalid_client" } }),
      },
      /401.*invalid_client/,
    ],
    [{ claims: { staff: "<b>no</b>" } }, /no rule.*staff=<b>no<\/b>/],
    [{ claims: { realm: undefined, _claim_names: { groups: "src1" } } }, /too many groups/],
    [unverified, /email_verified/],
    [{ claims: { staff: undefined }, userinfo: { sub: "boss", staff: true } }, /another subject/],
    [{ redirect: (url) => url.searchParams.set("error", "access_denied") }, /access_denied/],
    [{ redirect: (url) => (url.pathname = "/sign-on/other") }, /another browser/],
    [
      { redirect: (url) => ((stolen = url.search), url.searchParams.set("state", "guessed")) },
      /another browser/,
    ],
  ]) {
    assert.match(await attempt(given), expected);
  }
  assert.match(
    await attempt({}, `mock${stolen}`),
    /another browser/,
    "an unused answer in the browser of a victim",
  );
  assert.deepEqual(await json("token", "list"), []);

  const signsOn = async (...how) =>
    assert.equal((await attempt(...how)).split("?")[0], `https://${nodes[0]}/ui/now`);
  await signsOn({}, "mock?to=//example.org");
  await signsOn({ claims: { aud: ["sched"], nbf: seconds() + 50 } });
  await signsOn({ claims: { staff: undefined }, userinfo: { staff: true } });
  await register("mock", issuer, "--trust-email");
  await signsOn(unverified);
  await server.issuer.keys.generate("ES256", { kid: "key" });
  await signsOn({});
  assert.match(await attempt(otherSubject), /not signed with a key/);
});
await server.stop();
