package ceremonycmd

import (
	"context"
	"fmt"
	"io"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
)

// WhoSeesImport says which host gets the keys of an import in the clear, and whether it gets the DKEK for that.
func WhoSeesImport(s *cli.Session, o *fsm.Open, to *fsm.RecipientStatement) string {
	name := nodeName(s, to.Node.Node)
	if o.Source == (fsm.SharingRef{}) {
		return "the keys go to " + name + ", whose software device wraps them; no share moves"
	}
	return "the keys go to " + name + ", whose host puts the DKEK together in its memory to wrap them: if that host is corrupt, it has every key"
}

// explainImport shows which keys come in, and who sees them.
func explainImport(ctx context.Context, s *cli.Session, w io.Writer, o *fsm.Open, to *fsm.RecipientStatement) {
	i, label, identity := o.Import, "who sees them", "SHA-256 of its public key"
	if o.Source != (fsm.SharingRef{}) {
		label = "WARNING"
	}
	if i.Type.Symmetric() {
		identity = "identified as"
	}
	cli.Row(w, label, WhoSeesImport(s, o, to))
	cli.Row(w, "key", fmt.Sprintf("%s, %s", i.Name, i.Type))
	for _, k := range i.Keys {
		cli.Row(w, fmt.Sprintf("  version %d", k.Version), identity+" "+k.Source.String())
	}
	if i.Usage != 0 {
		cli.Row(w, "usage", i.Usage)
	}
	for _, l := range i.Labels {
		cli.Row(w, "label", l.Key+"="+l.Value)
	}
	for _, client := range i.Policy.Clients {
		cli.Row(w, "only for", client)
	}
	if i.Policy.Copies != 0 {
		cli.Row(w, "copies", i.Policy.Copies)
	}
	if i.Legacy {
		cli.Row(w, "legacy", "weak types, SHA-1 and MD5 are permitted")
	}
	by := CallerOf(ctx, s, i.By.String())
	cli.Row(w, "who knows the keys", by.Name+" "+cli.Short(by.Fingerprint)+", and whoever else has their files: no rule binds them")
}
