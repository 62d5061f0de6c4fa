package operator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// ExportKey opens the ceremony that lets the caller fetch one wrapped key, and approves it. Once it is
// [api.CeremonyApproved], call [Operator.FetchKey].
func (op *Operator) ExportKey(ctx context.Context, q api.KeyExportRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		_, own, err := op.signer(ctx)
		if err != nil {
			return intent{}, err
		}
		check := func(o *fsm.Open) error { return checkExport(o, q.Key, own) }
		repeats := func(o *fsm.Open) error {
			if err := op.checkNoRekeySince(ctx, o.Ceremony); err != nil || strings.Contains(q.Key, "@") {
				return err
			}
			key, err := op.client.KeyShow(op.traced(ctx), api.KeyQuery{Key: q.Key})
			return cmp.Or(err, checkEqual("version", o.Export.N, uint64(key.Newest)))
		}
		send := sending(op.client.KeyExport, q)
		return intent{
			kind: fsm.CeremonyKeyExport, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats,
		}, nil
	})
}

// checkNoRekeySince returns an error if the DKEK was replaced after an export was opened. Such an export stays open,
// but names a wrapped key that no node hands out.
func (op *Operator) checkNoRekeySince(ctx context.Context, id fsm.CeremonyID) error {
	now, err := op.client.DKEKStatus(op.traced(ctx))
	if err != nil || now.Rekey == nil || now.Rekey.ReplacedAt == nil {
		return err
	}
	c, err := op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: id.String()})
	if err == nil && !c.OpenedAt.After(*now.Rekey.ReplacedAt) {
		return errors.New("the DKEK was replaced since it was opened")
	}
	return err
}

// checkExport checks that an export is of this key, and of this version if ref has one,
// and that the caller's own key gets it.
func checkExport(o *fsm.Open, ref, own string) error {
	name, version, versioned := strings.Cut(ref, "@")
	if o.Export.Name != name || versioned && strconv.FormatUint(o.Export.N, 10) != version {
		return fmt.Errorf("the node would export %.128s@%d", o.Export.Name, o.Export.N)
	}
	if to := o.Export.To.String(); to != own {
		return fmt.Errorf("the node would let the key %s fetch it, and not yours", to)
	}
	return nil
}

// FetchKey returns the file of an approved export. First it checks that this is the key in the
// exact bytes that the pinned operators have signed, whatever the node says.
func (op *Operator) FetchKey(ctx context.Context, c api.Ceremony) ([]byte, error) {
	set, err := op.pinnedOperators(ctx)
	if err != nil {
		return nil, err
	}
	o, err := op.verifyOpen(ctx, set, c)
	if err != nil {
		return nil, err
	}
	if o.Export == nil {
		return nil, fmt.Errorf("ceremony %s is a %s and exports no key", c.ID, o.Kind)
	}
	file, err := op.client.KeyFetch(op.traced(ctx), api.KeyFileRequest{Ceremony: c.ID})
	if err != nil {
		return nil, hints.ForCode(api.CodeWrongState, "see its progress: nodectl ceremony show "+c.ID, err)
	}
	approvals, err := trust.ApprovalsFromWire(c.Approvals)
	if err == nil {
		err = fsm.VerifyApprovals(set, c.Open, approvals)
	}
	if err != nil {
		return nil, hints.With("ask another node with --addr, and check the one that answered",
			fmt.Errorf("the node gave a key that your operators have not approved: nothing is written: %w", err))
	}
	key, err := keyfile.Read(file.File)
	if err != nil {
		return nil, err
	}
	if dkek.Hash(sha256.Sum256(key.Blob)) != o.Export.Blob || key.Type != o.Export.Type {
		return nil, hints.With("ask another node with --addr, and check the one that answered",
			errors.New("the node gave another key than the one that was approved: nothing is written"))
	}
	return file.File, nil
}

// openKeyImport opens the ceremony that imports private keys, and approves it.
func (op *Operator) openKeyImport(ctx context.Context, q api.PrivateImportRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		if q.Node != "" {
			host, err := op.member(q.Node)
			if err != nil {
				return intent{}, err
			}
			q.Node = host.ID
		}
		confirm := func(ctx context.Context, o *fsm.Open) error {
			recipients, _ := trust.RecipientsOf(o) // checkImport has read them
			op.say("%s", op.whoSeesImport(o, recipients[0]))
			if o.Source != (fsm.SharingRef{}) && q.Node == "" {
				return op.confirm(ctx, TopicDKEKHost, "that host gets the DKEK, and --node would choose another")
			}
			return nil
		}
		check := func(o *fsm.Open) error { return checkImport(o, q) }
		send := sending(op.client.KeyImportOpen, q)
		return intent{
			kind: fsm.CeremonyKeyImport, terms: q.CeremonyTerms, send: send, check: check, confirm: confirm,
		}, nil
	})
}

// checkImport returns an error unless an Open is what was asked for.
func checkImport(o *fsm.Open, asked api.PrivateImportRequest) error {
	recipients, err := trust.RecipientsOf(o)
	if err != nil {
		return err
	}
	same := func(k fsm.ImportedKey, a api.ImportedKey) bool {
		return k.Version == uint64(a.Version) && k.Source.String() == a.Source
	}
	switch i := o.Import; {
	case i.Name != asked.Name || string(i.Type) != asked.Type || !slices.EqualFunc(i.Keys, asked.Keys, same):
		return fmt.Errorf("the node would import other keys, as %.128s", i.Name)
	case !hasSettings(i, asked):
		return errors.New("the node would give the key other settings")
	case asked.Node != "" && recipients[0].Node.Node.String() != asked.Node:
		return fmt.Errorf("the keys would go to node %s", recipients[0].Node.Node)
	}
	return nil
}

// hasSettings reports whether an import gives the key the settings that were asked for.
func hasSettings(i *fsm.ImportTerms, asked api.PrivateImportRequest) bool {
	labels, clients, usage := map[string]string{}, []string{}, []api.Verb{}
	for _, l := range i.Labels {
		labels[l.Key] = l.Value
	}
	for _, c := range i.Policy.Clients {
		clients = append(clients, c.String())
	}
	for _, verb := range i.Usage.Names() {
		usage = append(usage, api.Verb(verb))
	}
	return maps.Equal(labels, asked.Labels) && sameSetFold(clients, asked.Clients) &&
		(len(asked.Usage) == 0 && i.Usage == fsm.DefaultUsage(i.Type) || sameSetFold(usage, asked.Usage)) &&
		i.Policy.Copies == asked.Copies && i.Legacy == asked.Legacy
}

func sameSetFold[T ~string](a, b []T) bool {
	within := func(some, all []T) bool {
		return !slices.ContainsFunc(some, func(x T) bool {
			return !slices.ContainsFunc(all, func(y T) bool { return strings.EqualFold(string(x), string(y)) })
		})
	}
	return within(a, b) && within(b, a)
}

// whoSeesImport says which host gets the keys of an import in the clear, and whether it gets the DKEK for that.
func (op *Operator) whoSeesImport(o *fsm.Open, to *fsm.RecipientStatement) string {
	name := op.nodeName(to.Node.Node)
	if o.Source == (fsm.SharingRef{}) {
		return "the keys go to " + name + ", whose software device wraps them; no share moves"
	}
	return "the keys go to " + name +
		", whose host puts the DKEK together in its memory to wrap them: if that host is corrupt, it has every key"
}
