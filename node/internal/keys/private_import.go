package keys

import (
	"context"
	"crypto"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// PrivateImportRequest asks for the import of private keys that are not wrapped under the DKEK.
type PrivateImportRequest struct {
	Spec      // for further versions of a key only Name and Type
	Keys      []fsm.ImportedKey
	Recipient dkek.NodeID // that gets them; zero: one is chosen
}

// PlanPrivateImport refuses what could not be imported, before any key or share is sent. It returns the
// node that will get the keys, and the terms of the ceremony.
func (k *Keys) PlanPrivateImport(ctx context.Context, caller local.Caller, q PrivateImportRequest) (*fsm.Member, *fsm.ImportTerms, error) {
	if err := k.CheckReady(); err != nil {
		return nil, nil, err
	}
	if err := k.node.AwaitCommandVersion(ctx, fsm.PrivateImportSince, "the import of private keys"); err != nil { // it reads the newest state
		return nil, nil, err
	}
	if err := requireOperatorOrHost(k.node.View(), caller, "imports"); err != nil {
		return nil, nil, err
	}
	if err := k.node.AwaitKeyNameSupport(ctx, q.Name); err != nil {
		return nil, nil, err
	}
	if err := fsm.ValidateKeyName(q.Name); err != nil {
		return nil, nil, err
	}
	if len(q.Keys) == 0 || len(q.Keys) > fsm.MaxImportKeys {
		return nil, nil, local.BadRequest("%d keys in one import: want 1 to %d", len(q.Keys), fsm.MaxImportKeys)
	}
	if err := k.awaitRuleRestored(ctx, q.Name); err != nil {
		return nil, nil, err
	}
	view := k.node.View()
	if _, ok := view.ProvenSharing(); !ok {
		return nil, nil, local.NoDKEKError(view)
	}
	body := q.createCommand()
	terms := &fsm.ImportTerms{Name: q.Name, Type: q.Type, Labels: body.Labels, Policy: body.Policy, Legacy: q.Legacy, Keys: q.Keys, By: caller.Fingerprint}
	terms.Usage = q.Usage
	if _, exists := view.Key(q.Name); !exists {
		terms.Usage = body.Usage
	}
	if _, repeated := view.Ceremony(fsm.CeremonyID(q.RequestID)); !repeated {
		if err := k.checkImportTerms(ctx, view, caller, terms); err != nil {
			return nil, nil, err
		}
	}
	to, err := k.chooseImportRecipient(view, q)
	return to, terms, err
}

// checkImportTerms does the checks of each version that need no key.
func (k *Keys) checkImportTerms(ctx context.Context, view *fsm.View, caller local.Caller, terms *fsm.ImportTerms) error {
	sources := map[dkek.Hash]bool{}
	for _, key := range terms.Keys {
		sources[key.Source] = true
		for known := range view.ImportedWith(key.Source[:]) {
			if known.Imported.Source == key.Source || dkek.Hash(known.Material.Fingerprint()) == key.Source {
				return duplicateKeyError(view, known)
			}
		}
	}
	for known := range view.GeneratedVersions() {
		if sources[dkek.Hash(known.Material.Fingerprint())] {
			return duplicateKeyError(view, known)
		}
	}
	for _, key := range terms.Keys {
		m, err := k.planImportAtNumber(view, caller, importSpecFromTerms(terms, key, true))
		if err != nil {
			return err
		}
		if err := k.checkLostVersionConflict(ctx, view, m, key.Source); err != nil {
			return err
		}
	}
	return nil
}

// importSpecFromTerms describes one version of an import, with the settings of its key or without.
func importSpecFromTerms(terms *fsm.ImportTerms, key fsm.ImportedKey, settings bool) ImportSpec {
	spec := ImportSpec{Spec: Spec{Name: terms.Name, Type: terms.Type, RequestID: local.NewRequestID()}, Version: key.Version, KeepNumber: true}
	if settings {
		spec.Usage, spec.Copies, spec.Clients, spec.Legacy = terms.Usage, terms.Policy.Copies, terms.Policy.Clients, terms.Legacy
		spec.Labels = map[string]string{}
		for _, l := range terms.Labels {
			spec.Labels[l.Key] = l.Value
		}
	}
	return spec
}

// chooseImportRecipient chooses the member that gets the keys. One with a software device comes first, since its host has the DKEK anyway.
func (k *Keys) chooseImportRecipient(view *fsm.View, q PrivateImportRequest) (*fsm.Member, error) {
	able := k.readyMembers(view, func(d *fsm.Device) bool { return d.CanHold(q.Type, device.BlobKindForPlaintext(d.BlobKinds)) })
	if q.Recipient != (dkek.NodeID{}) {
		able = slices.DeleteFunc(able, func(m *fsm.Member) bool { return m.ID != q.Recipient })
	}
	if !slices.ContainsFunc(local.SortedMembers(view), func(m *fsm.Member) bool { return m.Device == nil || slices.Contains(m.Device.Types, q.Type) }) {
		return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("no device of this cluster reports that it holds keys of type %.40s", q.Type)}
	}
	if len(able) == 0 && len(view.MembersWithFormerDKEK()) > 0 {
		return nil, fmt.Errorf("%w, and no device that could import this key has the new one yet", device.ErrRekey)
	}
	if len(able) == 0 {
		who := "no node can"
		if q.Recipient != (dkek.NodeID{}) {
			who = local.MemberName(view, q.Recipient) + " cannot"
		}
		return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"%s import a key of type %s: that takes a node that answers, with a device that has the DKEK and this type, and is no YubiHSM", who, q.Type)}
	}
	rank := func(m *fsm.Member) (rank int) {
		if devicekind.Named(m.Device.Kind).Software {
			rank += 2
		}
		if m.ID == k.node.ID() {
			rank++
		}
		return rank
	}
	return slices.MaxFunc(able, func(a, b *fsm.Member) int { return rank(a) - rank(b) }), nil
}

// CheckImportApprovals checks the approvals of an import by the rule and the setting that this node has pinned.
func (k *Keys) CheckImportApprovals(view *fsm.View, row *fsm.Ceremony, terms *fsm.ImportTerms) error {
	rule, err := k.rules.RuleFor(view, &fsm.Key{Name: terms.Name}, new(fsm.Version))
	switch {
	case err != nil:
	case !terms.Alone:
		_, err = k.rules.VerifyApproval(view, rule, row)
	case rule.RequiresApproval() || k.pinnedOperators.DualControl():
		err = &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("an import of key %s needs approvals, by what this node has pinned", terms.Name)}
	}
	return err
}

// ImportWrapped imports one key of a ceremony, which this node has wrapped. If the key is in the state already,
// it needs no blob, and waits for what an acknowledgement promises.
func (k *Keys) ImportWrapped(ctx context.Context, terms *fsm.ImportTerms, key fsm.ImportedKey, blob []byte, public crypto.PublicKey) error {
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return err
	}
	row, exists := view.Key(terms.Name)
	if view.HasImported(terms.Name, key) {
		version, _ := view.Version(row.ID, key.Version)
		if err := k.device.Sync(ctx); err != nil {
			return err
		}
		return k.finishCreation(ctx, &versionPlan{requestID: version.Request, key: *row, source: &importSource{hash: key.Source}}, version)
	}
	caller, err := local.LookupCaller(view, terms.By)
	if err != nil {
		return err
	}
	file, err := keyfile.Read(blob)
	if err != nil {
		return local.BadRequest("%v", err)
	}
	file.Type, file.Public = terms.Type, public // this node has seen the key
	m, err := k.planImport(ctx, caller, importSpecFromTerms(terms, key, !exists), &importSource{file: file, hash: key.Source, wasPlaintext: true})
	if err == nil {
		_, err = k.createVersion(ctx, m)
	}
	return err
}

// readyMembers returns the members that answer, and whose devices have the DKEK and fit, in the order of their names.
func (k *Keys) readyMembers(view *fsm.View, fits func(*fsm.Device) bool) []*fsm.Member {
	proven, ok := view.ProvenSharing()
	return slices.DeleteFunc(local.SortedMembers(view), func(m *fsm.Member) bool {
		return !ok || m.Device == nil || m.Device.State != string(hsm.Ready) || m.Device.KCV != proven.KCV || !fits(m.Device) || !k.node.CanParticipate(m.ID)
	})
}
