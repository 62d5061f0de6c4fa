package clientcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// addCommand holds the flags of "nodectl client add".
type addCommand struct {
	request api.ClientAddRequest
	loginFlags
	token                   bool
	keyPath, out            string
	verbs, claims, patterns []string
}

func clientAdd(a *cli.App) *cobra.Command {
	var x addCommand
	c := &cobra.Command{
		Use:   "add --name NAME --public FILE.pub|--token|--issuer ISSUER",
		Short: "register a client's key, token or login with its permissions",
		Long: `Registers a client's public key, which nodectl client new makes, with its permissions.
A user may use its permissions (--verbs) on the keys under its prefixes. An auditor
may only read. An approver may only approve and deny for the keys whose approval
rules name it. A fetcher may only fetch backups, and the operators must approve it
even without dual control. An operator may also do what a user may.

A user of the nodes' Transit port has a token or a login instead of a key.
--token makes a token, and prints it once or writes it to --out. With --out you
can repeat the command after approvals or an interruption. --issuer lets every
JWT with that issuer, audience and claims log in, with the name as Vault's role.

Permissions: create sign verify encrypt decrypt derive mac rotate manage list random.`,
		Example: `  nodectl client add --name app --public app.pem.pub --role user --prefix db/ --verbs sign,verify,list
  nodectl client add --name reviewer --public reviewer.pem.pub --role auditor
  nodectl client add --name web --token --valid-for 90d --out web.token --prefix transit/ --verbs all`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 1 { // like "operator add", accept the key file as an argument
				if x.keyPath != "" {
					return cli.UsageErrorf("want one file with a public key, and the client's name in --name")
				}
				x.keyPath = args[0]
			}
			if err := x.parseFlags(c.Flags().Changed); err != nil {
				return err
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			return x.run(ctx, a)
		},
	}
	f := c.Flags()
	f.StringVar(&x.request.Name, "name", "", "`NAME` of the client")
	f.StringVar(&x.keyPath, "public", "", "`FILE` with the client's public key")
	f.StringVar((*string)(&x.request.Role), "role", "user", "`ROLE`: user, auditor, approver or fetcher")
	f.StringArrayVar(&x.request.Prefixes, "prefix", nil, "`PREFIX` of key names; repeatable")
	f.StringSliceVar(&x.verbs, "verbs", nil, "permissions (`VERBS`), comma separated, or all")
	addValidForFlag(c, &x.request.ValidForSeconds)
	f.BoolVar(&x.token, "token", false, "make a token for the Transit port; needs --valid-for")
	f.StringVar(&x.out, "out", "-", "new `FILE` for the token, with mode 0600; - is stdout")
	f.StringVar(&x.login.Issuer, "issuer", "", "`ISSUER` of the JWTs that log in: their claim iss")
	f.StringVar(&x.login.Audience, "audience", "", "`AUDIENCE` that a JWT's aud claim must contain")
	f.StringArrayVar(&x.claims, "claim", nil,
		"`NAME=VALUE` of a claim that a JWT must have; /a/b is a nested claim; repeatable")
	f.StringArrayVar(&x.patterns, "claim-pattern", nil,
		"`NAME=PATTERN` for a claim or an item of its list; * is any text; repeat a name for alternatives")
	x.addFlags(c)
	return c
}

// addValidForFlag adds --valid-for, which stores its duration in *seconds. The value "forever" is stored
// as 0.
func addValidForFlag(c *cobra.Command, seconds *int64) {
	c.Flags().Func("valid-for", "the client expires after `DURATION`, such as 90d; or forever",
		func(text string) error {
			*seconds = 0
			if text == "forever" {
				return nil
			}
			d, err := cli.ParseDuration(text)
			if err == nil && (d < time.Second || d > fsm.MaxClientTTL || d%time.Second != 0) {
				err = errors.New("want whole seconds, from 1 second to " + words.Duration(fsm.MaxClientTTL))
			}
			*seconds = int64(d / time.Second)
			if err != nil {
				return fmt.Errorf("%w; or forever", err)
			}
			return nil
		})
}

// parseFlags validates the combination of flags, and sets the request's authentication method and verbs.
// given reports whether a flag was on the command line.
func (x *addCommand) parseFlags(given func(flag string) bool) (err error) {
	q := &x.request
	if q.Name == "" {
		return cli.UsageErrorf("client add wants --name NAME")
	}
	if err := fsm.ValidateClientName(fsm.Role(q.Role), q.Name); err != nil {
		return &cli.UsageError{Cause: err}
	}

	loginFlagNames := []string{
		"issuer", "audience", "claim", "claim-pattern", "issuer-keys", "jwks-url", "discovery-url", "session-length",
	}
	if slices.ContainsFunc(loginFlagNames, given) {
		q.Auth, q.Login = api.AuthLogin, &x.login
	} else if x.token {
		q.Auth = api.AuthToken
	}

	switch hasRights := len(x.verbs) > 0 || len(q.Prefixes) > 0; {
	case q.Auth == api.AuthKey && x.keyPath == "":
		return cli.UsageErrorf("client add wants --public FILE.pub, --token or --issuer")
	case q.Auth != api.AuthKey && x.keyPath != "", q.Auth == api.AuthLogin && x.token:
		return cli.UsageErrorf("a client has only one of a key, a token and a login; --token takes no value")
	case given("out") && (!x.token || x.out == ""):
		return cli.UsageErrorf("--out names the file for --token")
	case !slices.Contains([]api.Who{api.User, api.Auditor, api.Approver, api.Fetcher}, q.Role):
		return cli.UsageErrorf("role %.40q is not user, auditor or approver, nor fetcher", q.Role)
	case q.Role == api.Fetcher && (hasRights || q.Auth != api.AuthKey):
		return cli.UsageErrorf("a fetcher requires --public, and cannot have a token, a login, verbs or prefixes")
	case q.Role != api.User && q.Auth != api.AuthKey:
		return cli.UsageErrorf("a %s is always a user: an %s needs a key", q.Auth, q.Role)
	case x.token && !given("valid-for"):
		return cli.UsageErrorf("a token wants --valid-for, such as 90d or forever")
	case q.Role == api.Approver && hasRights:
		return cli.WithHint("nodectl key rule set --approvers names it for a key",
			cli.UsageErrorf("an approver has no verbs and no prefixes"))
	case q.Role == api.Auditor && hasRights:
		return cli.UsageErrorf("an auditor reads: it has no verbs and no prefixes")
	case q.Role == api.User && (len(x.verbs) == 0 || len(q.Prefixes) == 0):
		return cli.WithHint(`--prefix "" is every key, --verbs all is every verb`,
			cli.UsageErrorf("a user wants --prefix and --verbs"))
	}
	q.Verbs, err = cli.ParseVerbs(x.verbs)
	return err
}

// readLogin validates the login flags and completes x.login from them.
func (x *addCommand) readLogin(ctx context.Context, a *cli.App) error {
	l := &x.login
	if l.Issuer == "" || l.Audience == "" || len(x.claims)+len(x.patterns) == 0 || x.countKeySources() != 1 {
		return cli.WithHint("--claim-pattern can replace --claim, and --discovery-url can replace --jwks-url",
			cli.UsageErrorf("a login wants --issuer, --audience, --claim, and either --issuer-keys or --jwks-url"))
	}
	if err := x.readPatterns(a); err != nil {
		return err
	}
	l.Claims = map[string]string{}
	for _, claim := range x.claims {
		name, value, _ := strings.Cut(claim, "=")
		if value == "" || l.Claims[name] != "" {
			return cli.UsageErrorf("--claim wants NAME=VALUE, and each name only once")
		}
		l.Claims[name] = value
	}
	warnAboutLogin(a, l)
	return x.read(ctx, a)
}

// readPatterns parses --claim-pattern into x.login. It also prints what the patterns match, because
// without dual control there is no review that would show it.
func (x *addCommand) readPatterns(a *cli.App) error {
	x.login.ClaimPatterns = map[string][]string{}
	for _, given := range slices.Compact(slices.Sorted(slices.Values(x.patterns))) {
		name, pattern, _ := strings.Cut(given, "=")
		if pattern == "" {
			return cli.UsageErrorf("--claim-pattern wants NAME=PATTERN")
		}
		x.login.ClaimPatterns[name] = append(x.login.ClaimPatterns[name], pattern)
	}
	for _, row := range describe.ClaimPatterns(&x.login) {
		a.Infof("%s: %s", strings.ToLower(row[0]), row[1])
	}
	return nil
}

func (x *addCommand) run(ctx context.Context, a *cli.App) (err error) {
	if err := checkPrefixes(a, x.request.Prefixes); err != nil {
		return err
	}
	switch x.request.Auth {
	case api.AuthKey:
		_, x.request.Public, err = a.ReadPublicKey(ctx, x.keyPath, cli.PublicKeyHint)
	case api.AuthLogin:
		err = x.readLogin(ctx, a)
	}
	if err != nil {
		return err
	}

	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	if x.token {
		return addToken(ctx, s, x.request, x.out)
	}
	added, err := addClient(ctx, s, x.request)
	if err != nil {
		return err
	}
	x.printJWKSHostNote(a)
	return a.PrintResult(added, func(w io.Writer) { cli.Row(w, added.Fingerprint) })
}

// addClient sends the request and prints a confirmation. It adds hints to the common errors.
func addClient(ctx context.Context, s *cli.Session, request api.ClientAddRequest) (added api.Client, _ error) {
	if err := s.Call(ctx, api.ClientAdd, request, &added); err != nil {
		if request.Role == api.Fetcher { // nodes up to release 0.5.0 only report an unknown role
			err = hints.WrapIfCode(api.CodeBadRequest,
				"if the role is unknown, upgrade all nodes and run nodectl cluster upgrade", err)
		}
		return added, hints.WrapIfCode(api.CodeExists,
			"nodectl client set changes the rights of a client; for a new one choose another name and key, "+
				"or free them with nodectl client remove", err)
	}
	s.App.Infof("added %s %s", added.Role, added.Name)
	if added.EndsAt != nil {
		s.App.Infof("it ends at %s; nodectl client set --valid-for moves the end", formatExpiry(added))
	}
	return added, nil
}
