package devicecmd

import (
	"cmp"
	"context"
	"io"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// printReaders prints the host's card readers, for "nodectl device list --local".
func printReaders(ctx context.Context, a *cli.App, host HostEnv) error {
	done := a.StartProgress("listing the card readers")
	readers, err := host.Readers(ctx)
	done()
	if err != nil {
		return cli.WithHint(readerHint(err), err)
	}
	list := append([]Reader{}, readers...) // non-nil, so that an empty list is not encoded as null
	return a.PrintResult(list, func(w io.Writer) {
		cli.Header(w, "READER", "CARD", "SERIAL", "WHY NOT")
		for _, r := range list {
			cli.Row(w, r.Name, r.Card, r.Serial, r.Why)
		}
	})
}

// LocalToken is a token that a PKCS #11 module lists, with its device URI.
type LocalToken struct {
	pkcs11.Found
	URI string `json:"uri"` // empty if the token has no serial number yet
}

// printTokens prints the tokens of a PKCS #11 module, for "nodectl device list --local --module".
func printTokens(ctx context.Context, a *cli.App, host HostEnv, module string) error {
	done := a.StartProgress("listing the module's tokens")
	found, err := host.Tokens(ctx, module)
	done()
	if err != nil {
		return cli.WithHint(localdevice.DeviceHint(err), err)
	}
	list := make([]LocalToken, len(found))
	for i, f := range found {
		list[i].Found = f
		if f.Serial != "" {
			list[i].URI = drivers.TokenURI(f.Serial, module, "", "") // without PIN or SO-PIN sources
		}
	}
	if what, hint := host.explainNoToken(module, found); what != "" {
		a.Infof("no token: %s: %s", what, hint)
	}
	for _, t := range list {
		if t.WrapsNothing && t.Serial != "" {
			a.Infof("%s %s: %v%s", api.OneLine(t.Token), api.OneLine(t.Serial), hsm.ErrWrapsNothing,
				devicekind.CardAdvice(t.Manufacturer))
		}
	}
	return a.PrintResult(list, func(w io.Writer) {
		cli.Header(w, "TOKEN", "MODEL", "PIN", "SO-PIN", "MEMBER", "URI")
		for _, t := range list {
			uri := cmp.Or(t.URI, "none: "+cmp.Or(t.Why, "it was never initialised"))
			// A member's device must be able to wrap keys. The token's list of mechanisms can rule that
			// out, but cannot prove that wrapping works.
			member := "possible"
			if t.WrapsNothing {
				member = "no"
			}
			cli.Row(w, t.Token, t.Model, t.PIN, t.SOPIN, member, uri)
		}
	})
}
