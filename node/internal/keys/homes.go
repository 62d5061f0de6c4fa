package keys

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key's homes are the members whose devices could hold it: they support its type and read the
// kind of blob in which it is wrapped. Its maker chooses that kind, which never changes.

// chooseKind decides how a new key is wrapped. It refuses a key that fewer devices could hold
// than its policy wants.
func (k *Keys) chooseKind(view *fsm.View, m *making) error {
	var homes []dkek.NodeID
	m.kind, homes = device.BestKind(view, m.key.Type, k.device.Capabilities().BlobKinds)
	copies := device.CopiesOf(view, &m.key)
	if copies <= 1 || len(homes) >= copies {
		return nil
	}
	hint := "ask for fewer copies: nodectl key create --copies"
	if makers := device.MakersFor(view, m.key.Type, copies); len(makers) > 0 {
		hint = "make it at " + strings.Join(makers, " or ") + ": nodectl --addr"
	}
	return &fsm.Error{Code: fsm.WrongState,
		Message: fmt.Sprintf("%d copies are wanted, and a key of type %s that %s makes, wrapped as %q, can live in %s: %s; %s",
			copies, m.key.Type, k.node.Name(), m.kind, words.Count(len(homes), "device"), device.WhoCanHold(view, m.key.Type, m.kind), hint)}
}

// orElsewhere adds to an error of this node's device which members' devices could make the key.
func (k *Keys) orElsewhere(m *making, err error) error {
	if m.from != nil || k.device.Usable() == nil && !device.IsOfDevice(err) {
		return err
	}
	view := k.node.View()
	proven, _ := view.Proven()
	var able []string
	for _, other := range local.MembersByName(view) {
		d := other.Device
		if other.ID != k.node.ID() && d != nil && d.State == string(hsm.Ready) && proven != nil && d.KCV == proven.KCV && slices.Contains(d.Types, m.key.Type) {
			able = append(able, other.Name)
		}
	}
	if len(able) == 0 {
		return err
	}
	return fmt.Errorf("the devices of %s can make it, so make it there; that of %s cannot: %w", strings.Join(able, ", "), k.node.Name(), err)
}
