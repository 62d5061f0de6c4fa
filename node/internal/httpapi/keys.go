package httpapi

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func keyEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.KeyList:   ask(listKeys),
		api.KeyShow:   ask(showKey),
		api.KeyPublic: ask(publicKey),
		api.KeyCreate: ask(createKey),
		api.KeyImport: ask(importKey),
		api.KeyExport: ask(openKeyExport),
		api.KeyFetch:  ask(fetchKey),
		api.KeyRotate: ask(rotateKey),
		api.KeyEnable: ask(func(ctx context.Context, a *request, q *api.KeyRequest) (api.Key, error) {
			return changeKey(ctx, a, q.Key, func(name string, n uint64) fsm.Body { return &fsm.KeyState{Name: name, Version: n} })
		}),
		api.KeyDisable: ask(func(ctx context.Context, a *request, q *api.KeyRequest) (api.Key, error) {
			return changeKey(ctx, a, q.Key, func(name string, n uint64) fsm.Body {
				return &fsm.KeyState{Name: name, Version: n, Disable: true}
			})
		}),
		api.KeyDelete: ask(deleteKey),
		api.KeyUndelete: ask(func(ctx context.Context, a *request, q *api.KeyRequest) (api.Key, error) {
			return changeKey(ctx, a, q.Key, func(name string, n uint64) fsm.Body { return &fsm.KeyUndelete{Name: name, Version: n} })
		}),
		api.KeyLabels:        ask(labelKey),
		api.KeyDestroyExcept: ask(destroyExcept),
	}
}

// asCaller is the caller as keys and ceremonies know it.
func (a *request) asCaller() local.Caller {
	c := local.Caller{Kind: local.CallerClient, Fingerprint: a.caller.Fingerprint, Name: a.caller.Name}
	switch a.caller.Role {
	case api.Operator:
		c.Kind = local.CallerOperator
	case api.Socket:
		c.Kind = local.CallerSocket
	}
	return c
}

// prefixesOf returns the prefixes of all names that the caller can see, limited to names that
// begin with prefix. They are sorted, and none is within another. So the list of a user with
// few keys need not go through all keys.
func (a *request) prefixesOf(prefix string) []string {
	if a.caller.client == nil || a.caller.Role != api.User {
		return []string{prefix}
	}
	var all []string
	for _, own := range a.caller.client.Prefixes {
		switch {
		case strings.HasPrefix(own, prefix):
			all = append(all, own)
		case strings.HasPrefix(prefix, own):
			return []string{prefix}
		}
	}
	slices.Sort(all)
	return slices.CompactFunc(all, func(outer, inner string) bool { return strings.HasPrefix(inner, outer) })
}

func listKeys(ctx context.Context, a *request, q *api.KeyListQuery) (api.Keys, error) {
	limit, err := pageLimit(q.Limit)
	if err != nil {
		return api.Keys{}, err
	}
	if err := a.look(ctx); err != nil {
		return api.Keys{}, err
	}
	page := api.Keys{Keys: []api.Key{}}
	for _, prefix := range a.prefixesOf(q.Prefix) {
		for key := range a.view.Keys(prefix, q.After) {
			if a.mayUse(fsm.List, key.Name) != nil || !labelled(key, q.Label) || key.Name <= q.After {
				continue
			}
			if len(page.Keys) == limit {
				page.Next = page.Keys[limit-1].Name
				return page, nil
			}
			page.Keys = append(page.Keys, a.keyToWire(key))
		}
	}
	return page, a.listed(len(page.Keys), "such keys")
}

// labelled tells whether a key has a label NAME, or NAME=VALUE.
func labelled(key *fsm.Key, want string) bool {
	name, value, exact := strings.Cut(want, "=")
	return want == "" || slices.ContainsFunc(key.Labels, func(l fsm.Label) bool { return l.Key == name && (!exact || l.Value == value) })
}

func (a *request) keyToWire(key *fsm.Key) api.Key {
	info := keys.DetailsOf(a.view, key, a.node.Refuses)
	wire := api.Key{
		Name: info.Name, Type: string(info.Type), Usage: verbsToWire(info.Usage), Labels: info.Labels, Copies: info.Copies,
		Legacy: info.Legacy, CreatedAt: local.LogTime(key.Created), Newest: uint32(info.Newest), Versions: []api.KeyVersion{},
	}
	wire.Rule = ruleToWire(a.view, a.view.Rule(key.Name))
	for _, client := range info.Clients {
		wire.Clients = append(wire.Clients, client.String())
	}
	for _, v := range info.Versions {
		wire.Versions = append(wire.Versions, a.versionToWire(v))
	}
	return wire
}

func (a *request) versionToWire(v keys.VersionDetails) api.KeyVersion {
	wire := api.KeyVersion{Number: uint32(v.Number), State: versionState(v.State), Public: v.Public, CreatedAt: v.Created.UTC(), KCV: v.KCV.String(), BlobKind: v.BlobKind, Weak: v.Weak}
	if v.Imported != (dkek.Hash{}) {
		wire.Imported = v.Imported.String()
	}
	if !v.DeleteAfter.IsZero() {
		due := v.DeleteAfter.UTC()
		wire.DeleteAt = &due
	}
	wire.HeldBy, wire.Homes = device.NamesOf(a.view, v.HeldBy), device.NamesOf(a.view, v.Homes)
	for _, id := range v.Awaiting {
		wire.Awaiting = append(wire.Awaiting, local.MemberName(a.view, id))
	}
	for _, id := range v.Except {
		wire.Except = append(wire.Except, local.MemberName(a.view, id))
	}
	return wire
}

// versionState returns the API's name of a state.
func versionState(s fsm.VersionState) string {
	switch s {
	case fsm.Enabled:
		return api.VersionEnabled
	case fsm.Disabled:
		return api.VersionDisabled
	case fsm.Pending:
		return api.VersionPending
	case fsm.Destroyed:
		return api.VersionDestroyed
	case fsm.DestroyedExcept:
		return api.VersionDestroyedExcept
	}
	return api.VersionDestroying // this claims the least
}

// key finds the key and the version that a reference names, if the caller may see the key.
func (a *request) key(ctx context.Context, ref string) (*fsm.Key, *fsm.Version, error) {
	if err := a.look(ctx); err != nil {
		return nil, nil, err
	}
	name, _, err := keys.SplitVersion(ref)
	if err != nil {
		return nil, nil, err
	}
	// Rights are checked first, so that a caller without them does not learn whether the key
	// exists.
	if err := a.mayUse(fsm.List, name); err != nil {
		return nil, nil, err
	}
	return keys.FindVersion(a.view, ref)
}

func showKey(ctx context.Context, a *request, q *api.KeyQuery) (api.Key, error) {
	key, _, err := a.key(ctx, q.Key)
	if err != nil {
		return api.Key{}, err
	}
	a.node.RefreshReports(ctx, a.view) // which devices refuse the key
	return a.keyToWire(key), nil
}

func publicKey(ctx context.Context, a *request, q *api.KeyQuery) (api.PublicKey, error) {
	key, version, err := a.key(ctx, q.Key)
	if err != nil {
		return api.PublicKey{}, err
	}
	if key.Type.Symmetric() {
		return api.PublicKey{}, &api.Error{Code: api.CodeNotAllowed, Message: fmt.Sprintf("key %s is of type %s: it has no public half", key.Name, key.Type),
			Hint: "only an RSA, EC or Ed25519 key has one; an AES key is used with encrypt, decrypt and mac"}
	}
	return api.PublicKey{Key: key.Name, Version: uint32(version.N), Type: string(key.Type), Public: version.Material.Public}, nil
}

func createKey(ctx context.Context, a *request, q *api.KeyCreateRequest) (api.Key, error) {
	spec := keys.Spec{Name: q.Name, Type: hsm.KeyType(q.Type), Labels: q.Labels, Copies: q.Copies, Legacy: q.Legacy, RequestID: a.id}
	if err := restrict(&spec, q.Usage, q.Clients); err != nil {
		return api.Key{}, err
	}
	if err := a.server.keys.Create(ctx, a.asCaller(), spec); err != nil {
		return api.Key{}, err
	}
	return a.changed(q.Name)
}

// restrict reads who may use the key, and for what.
func restrict(s *keys.Spec, usage []api.Verb, clients []string) (err error) {
	if s.Usage, err = verbsFromWire(usage); err != nil {
		return err
	}
	for _, text := range clients {
		f, err := parseFingerprint(text)
		if err != nil {
			return err
		}
		s.Clients = append(s.Clients, f)
	}
	return nil
}

func importKey(ctx context.Context, a *request, q *api.KeyImportRequest) (api.Key, error) {
	spec := keys.ImportSpec{File: q.File, Version: uint64(q.Version), Disabled: q.Disabled, KeepNumber: q.KeepNumber, Reserved: uint64(q.Reserved)}
	spec.Spec = keys.Spec{Name: q.Name, Type: hsm.KeyType(q.Type), Labels: q.Labels, Copies: q.Copies, Legacy: q.Legacy, RequestID: a.id}
	if err := restrict(&spec.Spec, q.Usage, q.Clients); err != nil {
		return api.Key{}, err
	}
	if _, err := a.server.keys.ImportKey(ctx, a.asCaller(), spec); err != nil {
		return api.Key{}, err
	}
	return a.changed(q.Name)
}

func openKeyExport(ctx context.Context, a *request, q *api.KeyExportRequest) (api.Ceremony, error) {
	options, err := a.terms(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	terms, err := a.server.keys.ExportTerms(ctx, a.asCaller(), q.Key)
	if err != nil {
		return api.Ceremony{}, err
	}
	return a.opened(a.server.ceremonies.Open(ctx, fsm.CeremonyKeyExport, options, terms))
}

func fetchKey(ctx context.Context, a *request, q *api.KeyFileRequest) (api.KeyFile, error) {
	id, err := ceremonyID(q.Ceremony)
	if err != nil {
		return api.KeyFile{}, err
	}
	file, err := a.server.keys.Export(ctx, a.asCaller(), id)
	return api.KeyFile{File: file}, err
}

func rotateKey(ctx context.Context, a *request, q *api.KeyRequest) (api.Key, error) {
	if _, err := a.server.keys.Rotate(ctx, a.asCaller(), q.Key, a.id); err != nil {
		return api.Key{}, err
	}
	return a.changed(q.Key)
}

// changeKey proposes a change that needs no device.
func changeKey(ctx context.Context, a *request, ref string, body func(name string, version uint64) fsm.Body) (api.Key, error) {
	name, version, err := keys.SplitVersion(ref)
	if err != nil {
		return api.Key{}, err
	}
	change := body(name, version)
	if err := a.server.keys.ApproveChange(ctx, a.asCaller(), a.node.Command(a.asCaller(), a.id, change)); err != nil {
		return api.Key{}, err
	}
	if _, err := a.change(ctx, change); err != nil {
		return api.Key{}, err
	}
	return a.changed(name)
}

// changed returns a key after it was changed.
func (a *request) changed(name string) (api.Key, error) {
	a.view, a.fresh = a.node.View(), true
	key, ok := a.view.Key(name)
	if !ok {
		return api.Key{}, local.NotFound("there is no key %.128s", name)
	}
	return a.keyToWire(key), nil
}

func deleteKey(ctx context.Context, a *request, q *api.KeyDeleteRequest) (api.Key, error) {
	after := int64(0)
	if q.AfterSeconds != nil {
		if *q.AfterSeconds < 0 || *q.AfterSeconds > math.MaxInt64/1000 {
			return api.Key{}, local.Malformed("after_seconds: want 0 or more")
		}
		after = max(1, *q.AfterSeconds*1000) // to the state, 0 means the time of the policy
	}
	return changeKey(ctx, a, q.Key, func(name string, n uint64) fsm.Body { return &fsm.KeyDelete{Name: name, Version: n, After: after} })
}

func labelKey(ctx context.Context, a *request, q *api.KeyLabelsRequest) (api.Key, error) {
	if err := a.server.keys.Label(ctx, a.asCaller(), a.id, q.Key, q.Labels); err != nil {
		return api.Key{}, err
	}
	return a.changed(q.Key)
}

func destroyExcept(ctx context.Context, a *request, q *api.DestroyExceptRequest) (api.Key, error) {
	key, _, err := a.key(ctx, q.Key)
	if err != nil {
		return api.Key{}, err
	}
	var nodes []dkek.NodeID
	for _, text := range q.Nodes {
		m, err := local.MemberForGood(a.view, text)
		if err != nil {
			return api.Key{}, err
		}
		nodes = append(nodes, m.ID)
	}
	slices.SortFunc(nodes, func(x, y dkek.NodeID) int { return slices.Compare(x[:], y[:]) })
	err = a.server.keys.DestroyExcept(ctx, a.asCaller(), a.id, q.Key, nodes, "waived by "+a.caller.Name)
	if err != nil {
		return api.Key{}, err
	}
	return a.changed(key.Name)
}
