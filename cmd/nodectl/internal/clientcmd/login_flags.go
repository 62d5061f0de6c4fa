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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// loginFlags holds the flags that "client add" and "client set" share: the source of the issuer's keys,
// and the session length. These are the settings of a login that can be changed later.
type loginFlags struct {
	login          api.LoginBinding
	sessionLength  time.Duration
	issuerKeysPath string
	keysFlag       countedFlag // detects a repeated --issuer-keys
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

func (lf *loginFlags) addFlags(c *cobra.Command) {
	f := c.Flags()
	f.StringVar(&lf.issuerKeysPath, "issuer-keys", "", "`FILE` with the issuer's public keys, as PEM or a JWK set")
	// Wrap the flag's value, so that a repetition is counted.
	flag := f.Lookup("issuer-keys")
	lf.keysFlag.Value = flag.Value
	flag.Value = &lf.keysFlag
	f.StringVar(&lf.login.JWKSURL, "jwks-url", "", "https `URL` from which the nodes fetch the issuer's public keys")
	f.StringVar(&lf.login.DiscoveryURL, "discovery-url", "",
		"https `URL` of the issuer, for finding its public keys through OpenID discovery")
	cli.SecondsVar(f, &lf.sessionLength, "session-length", 0, "`DURATION` of login sessions, 1m to 32d; 0 means 15m")
}

// countKeySources returns how many of --issuer-keys, --jwks-url and --discovery-url are not empty.
func (lf *loginFlags) countKeySources() int {
	return len(without([]string{lf.issuerKeysPath, lf.login.JWKSURL, lf.login.DiscoveryURL}, []string{""}))
}

// completeLogin sets the session length in lf.login, and loads the issuer's keys if --issuer-keys was specified.
func (lf *loginFlags) completeLogin(ctx context.Context, a *cli.App) error {
	lf.login.SessionSeconds = int64(lf.sessionLength / time.Second)
	if lf.issuerKeysPath == "" {
		return nil
	}
	if lf.keysFlag.count > 1 {
		return usage.Errorf("--issuer-keys cannot be repeated: to trust several keys, put them in one file")
	}
	const hint = "specify a file with the issuer's public keys or certificates as PEM, or its JWK set"
	content, err := a.ReadInput(ctx, lf.issuerKeysPath, cli.MaxKeyFile, hint)
	if err != nil {
		return err
	}
	var skipped []string
	if lf.login.Keys, skipped, err = issuerkeys.Parse(content); err != nil {
		return cli.WithHint(hint, fmt.Errorf("%s: %w", lf.issuerKeysPath, err))
	}
	for _, line := range skipped {
		a.Infof("warning: %s: %s", lf.issuerKeysPath, line)
	}
	return nil
}

// buildChange converts the flags to a change for "client set". The change includes the session length only
// if withLength is set. The change must not be used if the error is not nil.
func (lf *loginFlags) buildChange(ctx context.Context, a *cli.App, withLength bool) (*api.LoginChange, error) {
	err := lf.completeLogin(ctx, a)
	c := &api.LoginChange{Keys: lf.login.Keys, JWKSURL: lf.login.JWKSURL, DiscoveryURL: lf.login.DiscoveryURL}
	if withLength {
		c.SessionSeconds = &lf.login.SessionSeconds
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
func (lf *loginFlags) printJWKSHostNote(a *cli.App) {
	if keys, err := url.Parse(cmp.Or(lf.login.JWKSURL, lf.login.DiscoveryURL)); err == nil && keys.Host != "" {
		a.Infof("each node with a Transit port must list %s in its jwks-hosts setting; "+
			"run nodectl cluster diagnose to find nodes that cannot fetch the issuer's keys", keys.Host)
	}
}
