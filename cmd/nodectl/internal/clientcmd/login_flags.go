package clientcmd

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/api"
)

// loginFlags holds the flags that "client add" and "client set" share: the source of the issuer's keys,
// and the session length. These are the settings of a login that can be changed later.
type loginFlags struct {
	login      api.LoginBinding
	session    time.Duration
	issuerKeys string
	keysFlag   countedFlag // detects a repeated --issuer-keys
}

// countedFlag counts how often a flag is given.
type countedFlag struct {
	pflag.Value
	count int
}

func (f *countedFlag) Set(text string) error {
	f.count++
	return f.Value.Set(text)
}

func (x *loginFlags) addFlags(c *cobra.Command) {
	f := c.Flags()
	f.StringVar(&x.issuerKeys, "issuer-keys", "", "`FILE` with the issuer's public keys, as PEM or a JWK set")
	keys := f.Lookup("issuer-keys")
	x.keysFlag.Value, keys.Value = keys.Value, &x.keysFlag
	f.StringVar(&x.login.JWKSURL, "jwks-url", "", "https `URL` from which the nodes fetch those keys instead")
	f.StringVar(&x.login.DiscoveryURL, "discovery-url", "",
		"https `URL` of the issuer, whose OpenID configuration names the address of those keys")
	cli.SecondsVar(f, &x.session, "session-length", 0, "`DURATION` of a login's sessions, 1m to 32d; 0 is 15m")
}

// countKeySources returns how many sources of the issuer's keys are given.
func (x *loginFlags) countKeySources() int {
	return len(without([]string{x.issuerKeys, x.login.JWKSURL, x.login.DiscoveryURL}, []string{""}))
}

// read sets the session length in x.login, and loads the --issuer-keys file into it if one was given.
func (x *loginFlags) read(ctx context.Context, a *cli.App) error {
	x.login.SessionSeconds = int64(x.session / time.Second)
	if x.issuerKeys == "" {
		return nil
	}
	if x.keysFlag.count > 1 {
		a.Infof("warning: only the last --issuer-keys counts: to pin several keys, put them into one file")
	}
	const hint = "give the issuer's public keys or certificates as PEM, or its JWK set"
	content, err := a.ReadInput(ctx, x.issuerKeys, cli.MaxKeyFile, hint)
	if err != nil {
		return err
	}
	var skipped []string
	if x.login.Keys, skipped, err = issuerkeys.Parse(content); err != nil {
		return cli.WithHint(hint, fmt.Errorf("%s: %w", x.issuerKeys, err))
	}
	for _, line := range skipped {
		a.Infof("warning: %s: %s", x.issuerKeys, line)
	}
	return nil
}

// buildChange converts the flags to a change for "client set". The change includes the session length only
// if withLength is set.
func (x *loginFlags) buildChange(ctx context.Context, a *cli.App, withLength bool) (*api.LoginChange, error) {
	err := x.read(ctx, a)
	c := &api.LoginChange{Keys: x.login.Keys, JWKSURL: x.login.JWKSURL, DiscoveryURL: x.login.DiscoveryURL}
	if withLength {
		c.SessionSeconds = &x.login.SessionSeconds
	}
	return c, err
}

// warnAboutLogin prints the warnings about a login, which may be nil.
func warnAboutLogin(a *cli.App, login *api.LoginBinding) {
	for _, warning := range describe.LoginWarnings(login) {
		a.Infof("warning: %s", warning)
	}
}

// printJWKSHostNote prints a reminder that the nodes must be allowed to fetch the issuer's JSON Web Key
// Set (JWKS) from its host. It prints nothing if no URL was given.
func (x *loginFlags) printJWKSHostNote(a *cli.App) {
	if keys, err := url.Parse(cmp.Or(x.login.JWKSURL, x.login.DiscoveryURL)); err == nil && keys.Host != "" {
		a.Infof("each node with a Transit port needs %s in its setting jwks-hosts; "+
			"nodectl cluster diagnose names those that cannot fetch the keys", keys.Host)
	}
}
