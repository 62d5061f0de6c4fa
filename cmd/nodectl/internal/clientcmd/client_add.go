package clientcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// addCommand holds the flags of "nodectl client add". A client authenticates in exactly one of three ways: with a key
// (--public, the default), with a token (--token), or with a login (--issuer and the related flags).
type addCommand struct {
	request                 api.ClientAddRequest
	loginFlags                   // provides the field login, and the login flags that "client set" also has
	token                   bool // generate a token
	keyPath, tokenPath      string
	verbs, claims, patterns []string // the unparsed values of --verbs, --claim and --claim-pattern
}

func clientAdd(a *cli.App) *cobra.Command {
	var cmd addCommand
	c := &cobra.Command{
		Use:   "add --name NAME --public FILE.pub|--token|--issuer ISSUER",
		Short: "register a client's key, token or login with its permissions",
		Long: `Registers a client's public key, from nodectl client new, with one of these roles:

  user      can perform the operations in --verbs on the keys under --prefix
  auditor   has read-only access
  approver  can only approve or deny requests for keys whose approval rules list it
  fetcher   can only download backups

Adding a fetcher requires the operators' approval, even without dual control.
Operators can do everything that a user can.

A user of the Vault-compatible Transit port has a token or a login instead of a key.
--token generates a token, and prints it once or writes it to --out. With --out, you
can run the command again after approval or an interruption. --issuer creates a login
for any JWT with the specified issuer, audience and claims. NAME is its Vault role.

Permissions: create sign verify encrypt decrypt derive mac rotate manage list random.`,
		Example: `  nodectl client add --name app --public app.pem.pub --role user --prefix db/ --verbs sign,verify,list
  nodectl client add --name reviewer --public reviewer.pem.pub --role auditor
  nodectl client add --name web --token --valid-for 90d --out web.token --prefix transit/ --verbs all`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 1 { // like "operator add", accept the key file as an argument
				if cmd.keyPath != "" {
					return usage.Errorf("specify only one public key file, and pass the client's name with --name")
				}
				cmd.keyPath = args[0]
			}
			if err := cmd.parseFlags(c.Flags().Changed); err != nil {
				return err
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			return cmd.run(ctx, a)
		},
	}
	f := c.Flags()
	f.StringVar(&cmd.request.Name, "name", "", "`NAME` of the client")
	f.StringVar(&cmd.keyPath, "public", "", "`FILE` with the client's public key")
	f.StringVar((*string)(&cmd.request.Role), "role", "user", "`ROLE`: user, auditor, approver or fetcher")
	f.StringArrayVar(&cmd.request.Prefixes, "prefix", nil, "allow keys whose names start with `PREFIX`; repeatable")
	f.StringSliceVar(&cmd.verbs, "verbs", nil, "permissions (`VERBS`), comma separated, or all")
	addValidForFlag(c, &cmd.request.ValidForSeconds)
	f.BoolVar(&cmd.token, "token", false, "generate a token for the Transit port; requires --valid-for")
	f.StringVar(&cmd.tokenPath, "out", "-", "write the token to a new `FILE` with mode 0600; - is stdout")
	f.StringVar(&cmd.login.Issuer, "issuer", "", "allow login with JWTs whose iss claim is `ISSUER`")
	f.StringVar(&cmd.login.Audience, "audience", "", "`AUDIENCE` that a JWT's aud claim must contain")
	f.StringArrayVar(&cmd.claims, "claim", nil,
		"`NAME=VALUE` of a claim that a JWT must have; /a/b is a nested claim; repeatable")
	f.StringArrayVar(&cmd.patterns, "claim-pattern", nil,
		"`NAME=PATTERN` that a claim, or an item of a list claim, must match; * is any text; "+
			"repeat a name for alternatives")
	cmd.addFlags(c)
	return c
}

// addValidForFlag adds --valid-for, which stores its duration in *seconds. The value "forever" is stored
// as 0.
func addValidForFlag(c *cobra.Command, seconds *int64) {
	c.Flags().Func("valid-for", "`DURATION` until the client expires, such as 90d, or forever",
		func(text string) error {
			*seconds = 0
			if text == "forever" {
				return nil
			}
			d, err := usage.ParseDuration(text)
			if err == nil && (d < time.Second || d > fsm.MaxClientTTL || d%time.Second != 0) {
				err = errors.New("must be whole seconds, from 1 second to " + words.Duration(fsm.MaxClientTTL))
			}
			*seconds = int64(d / time.Second)
			if err != nil {
				return fmt.Errorf("%w; for no expiry, specify forever", err)
			}
			return nil
		})
}

// parseFlags validates the combination of flags, and sets the request's authentication method and verbs.
// isSet reports whether a flag was on the command line.
func (cmd *addCommand) parseFlags(isSet func(flag string) bool) (err error) {
	req := &cmd.request
	if req.Name == "" {
		return usage.Errorf("client add requires --name NAME")
	}
	if err := fsm.ValidateClientName(fsm.Role(req.Role), req.Name); err != nil {
		return &usage.Error{Cause: err}
	}

	loginFlagNames := []string{
		"issuer", "audience", "claim", "claim-pattern", "issuer-keys", "jwks-url", "discovery-url", "session-length",
	}
	// Unless it is set here, req.Auth has its zero value, api.AuthKey.
	if slices.ContainsFunc(loginFlagNames, isSet) {
		req.Auth, req.Login = api.AuthLogin, &cmd.login
	} else if cmd.token {
		req.Auth = api.AuthToken
	}

	switch hasPermissions := len(cmd.verbs) > 0 || len(req.Prefixes) > 0; {
	case req.Auth == api.AuthKey && cmd.keyPath == "":
		return usage.Errorf("client add requires --public FILE.pub, --token or --issuer")
	case req.Auth != api.AuthKey && cmd.keyPath != "", req.Auth == api.AuthLogin && cmd.token:
		return usage.Errorf("specify only one of --public, --token and the login flags (such as --issuer); " +
			"--token takes no value, so a word after it counts as --public")
	case isSet("out") && (!cmd.token || cmd.tokenPath == ""):
		return usage.Errorf("--out requires --token and a file name")
	case !slices.Contains([]api.Who{api.User, api.Auditor, api.Approver, api.Fetcher}, req.Role):
		return usage.Errorf("unknown role %.40q: must be user, auditor, approver or fetcher", req.Role)
	case req.Role == api.Fetcher && (hasPermissions || req.Auth != api.AuthKey):
		return usage.Errorf("a fetcher requires --public; it cannot have --verbs, --prefix, a token or a login")
	case req.Role != api.User && req.Auth != api.AuthKey:
		return usage.Errorf("a client with a %s must have the role user: an %s requires a key (--public)",
			req.Auth, req.Role)
	case cmd.token && !isSet("valid-for"):
		return usage.Errorf("--token requires --valid-for, such as 90d or forever")
	case req.Role == api.Approver && hasPermissions:
		return cli.WithHint("to assign an approver to a key, use nodectl key rule set --approvers NAMES",
			usage.Errorf("an approver cannot have --verbs or --prefix"))
	case req.Role == api.Auditor && hasPermissions:
		return usage.Errorf("an auditor is read-only and cannot have --verbs or --prefix")
	case req.Role == api.User && (len(cmd.verbs) == 0 || len(req.Prefixes) == 0):
		return cli.WithHint(`pass --prefix "" to allow all keys, and --verbs all to allow all operations`,
			usage.Errorf("a client with the role user requires --prefix and --verbs"))
	}
	req.Verbs, err = cli.ParseVerbs(cmd.verbs)
	return err
}

// readLogin validates the login flags and completes cmd.login from them.
func (cmd *addCommand) readLogin(ctx context.Context, a *cli.App) error {
	login := &cmd.login
	hasClaims := len(cmd.claims) > 0 || len(cmd.patterns) > 0
	identifiesJWTs := login.Issuer != "" && login.Audience != "" && hasClaims
	if !identifiesJWTs || cmd.countKeySources() != 1 {
		return cli.WithHint("--claim-pattern can replace --claim, and --discovery-url can replace --jwks-url",
			usage.Errorf("a login requires --issuer, --audience, --claim, and either --issuer-keys or --jwks-url"))
	}
	if err := cmd.readPatterns(a); err != nil {
		return err
	}
	login.Claims = map[string]string{}
	for _, claim := range cmd.claims {
		name, value, _ := strings.Cut(claim, "=")
		if value == "" || login.Claims[name] != "" {
			return usage.Errorf("--claim must be NAME=VALUE, and a name cannot be repeated")
		}
		login.Claims[name] = value
	}
	if err := safety.CheckLoginOwner((*fsm.LoginBinding)(login)); err != nil {
		return cli.WithHint("without one, strangers can get a matching JWT; see docs/reference/access.md#logins", err)
	}
	warnAboutLogin(a, login)
	return cmd.completeLogin(ctx, a)
}

// readPatterns parses --claim-pattern into cmd.login. It also prints what the patterns match, because
// without dual control there is no review that would show it.
func (cmd *addCommand) readPatterns(a *cli.App) error {
	cmd.login.ClaimPatterns = map[string][]string{}
	for _, arg := range slices.Compact(slices.Sorted(slices.Values(cmd.patterns))) {
		name, pattern, _ := strings.Cut(arg, "=")
		if pattern == "" {
			return usage.Errorf("--claim-pattern must be NAME=PATTERN")
		}
		cmd.login.ClaimPatterns[name] = append(cmd.login.ClaimPatterns[name], pattern)
	}
	for _, row := range describe.ClaimPatterns(&cmd.login) { // each row is a label and a value
		a.Infof("%s: %s", strings.ToLower(row[0]), row[1])
	}
	return nil
}

func (cmd *addCommand) run(ctx context.Context, a *cli.App) (err error) {
	if err := checkPrefixes(a, cmd.request.Prefixes); err != nil {
		return err
	}
	switch cmd.request.Auth {
	case api.AuthKey:
		_, cmd.request.Public, err = a.ReadPublicKey(ctx, cmd.keyPath, cli.PublicKeyHint)
	case api.AuthLogin:
		err = cmd.readLogin(ctx, a)
	}
	if err != nil {
		return err
	}

	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	if cmd.token {
		return addToken(ctx, s, cmd.request, cmd.tokenPath)
	}
	added, err := addClient(ctx, s, cmd.request)
	if err != nil {
		return err
	}
	cmd.printJWKSHostNote(a)
	return a.PrintID(added, added.Fingerprint)
}

// addClient sends the request and prints a confirmation. It adds hints to the common errors.
func addClient(ctx context.Context, s *cli.Session, request api.ClientAddRequest) (added api.Client, _ error) {
	if err := s.Call(ctx, api.ClientAdd, request, &added); err != nil {
		return added, hints.WrapIfCode(api.CodeExists,
			"to change an existing client, use nodectl client set. To add a new one, choose another name, "+
				"and another key or different login settings. "+
				"To replace a client, run nodectl client remove first", err)
	}
	s.App.Infof("added %s %s", added.Role, added.Name)
	if added.EndsAt != nil {
		s.App.Infof("the client expires at %s; to change that, use nodectl client set --valid-for DURATION",
			formatExpiry(added))
	}
	return added, nil
}
