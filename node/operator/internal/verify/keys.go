package verify

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// KeyPolicyChange returns an error unless an Open makes just the change of a request. The former policy in it
// is not verified, but the state refuses the change if that is wrong.
func KeyPolicyChange(o *fsm.CeremonyRequest, request api.KeySetRequest) error {
	var parseErr error
	parse := func(texts []string) (all []dkek.Fingerprint) {
		for _, text := range texts {
			f, err := client.ParseFingerprint(text) // it may come from a node
			all = append(all, dkek.Fingerprint(f))
			parseErr = errors.Join(parseErr, err)
		}
		return all
	}
	edit := fsm.KeyPolicyEdit{Copies: request.Copies, AnyClient: request.AnyClient,
		Clients: parse(request.Clients), AddClients: parse(request.AddClients),
		RemoveClients: parse(request.RemoveClients)}
	want, err := edit.Apply(o.KeyPolicy.Before)
	if parseErr != nil || err != nil || o.KeyPolicy.Name != request.Key || !want.Equal(o.KeyPolicy.After) {
		return fmt.Errorf("the node proposes another change than you asked for, of key %s", o.KeyPolicy.Name)
	}
	return nil
}

// KeyExport checks that an export is of this key, and of this version if ref has one,
// and that the caller's own key gets it.
func KeyExport(o *fsm.CeremonyRequest, ref, own string) error {
	name, version, versioned := strings.Cut(ref, "@")
	if o.Export.Name != name || versioned && strconv.FormatUint(o.Export.N, 10) != version {
		return fmt.Errorf("the node would export %.128s@%d", o.Export.Name, o.Export.N)
	}
	if to := o.Export.To.String(); to != own {
		return fmt.Errorf("the node would let the key %s fetch it, and not yours", to)
	}
	return nil
}

// KeyImport returns an error unless an Open is what was asked for.
func KeyImport(o *fsm.CeremonyRequest, asked api.PrivateImportRequest) error {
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
	case !importSettingsMatch(i, asked):
		return errors.New("the node would give the key other settings")
	case asked.Node != "" && recipients[0].Node.Node.String() != asked.Node:
		return fmt.Errorf("the keys would go to node %s", recipients[0].Node.Node)
	}
	return nil
}

// importSettingsMatch reports whether an import gives the key the settings that were asked for.
func importSettingsMatch(i *fsm.ImportTerms, asked api.PrivateImportRequest) bool {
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
	if !maps.Equal(labels, asked.Labels) || !sameSetFold(clients, asked.Clients) {
		return false
	}
	defaultUsage := len(asked.Usage) == 0 && i.Usage == fsm.DefaultUsage(i.Type)
	sameUsage := defaultUsage || sameSetFold(usage, asked.Usage)
	return sameUsage && i.Policy.Copies == asked.Copies && i.Legacy == asked.Legacy
}

// sameSetFold reports whether two lists have the same elements, ignoring order and case.
func sameSetFold[T ~string](a, b []T) bool {
	within := func(some, all []T) bool {
		return !slices.ContainsFunc(some, func(x T) bool {
			return !slices.ContainsFunc(all, func(y T) bool { return strings.EqualFold(string(x), string(y)) })
		})
	}
	return within(a, b) && within(b, a)
}
