package httpapi

import (
	"context"
	"crypto/sha256"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// keyEndpoints returns the endpoints that manage keys. A key has a name and numbered versions, each with its own
// key material. The handlers convert between the API's JSON types (the wire form) and those of package keys.
func keyEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.KeyList:          withBody(listKeys),
		api.KeyShow:          withBody(showKey),
		api.KeyLastUses:      withBody(showLastUses),
		api.KeyPublic:        withBody(publicKey),
		api.KeyCreate:        withBody(createKey),
		api.KeyImport:        withBody(importKey),
		api.KeyExport:        withBody(openKeyExport),
		api.KeyFetch:         withBody(fetchKey),
		api.KeyRotate:        withBody(rotateKey),
		api.KeyEnable:        withBody(enableKey),
		api.KeyDisable:       withBody(disableKey),
		api.KeyEnableMarked:  withBody(enableMarked),
		api.KeyDisableMarked: withBody(disableMarked),
		api.KeyDelete:        withBody(deleteKey),
		api.KeyUndelete:      withBody(undeleteKey),
		api.KeyLabels:        withBody(labelKey),
		api.KeyDestroyExcept: withBody(destroyExcept),

		api.KeySchedule:        withBody(setKeySchedule),
		api.KeySet:             withBody(openKeyPolicy),
		api.KeyCertificateShow: withBody(showCertificate),
		api.KeyCertificateSet:  withBody(setCertificate),
		api.KeySigned:          withBody(recordSigned),
		api.KeyIssued:          withBody(listIssued),
		api.KeyRevocations:     withBody(listRevocations),
		api.KeyAttestationShow: withBody(showAttestation),
		api.KeyAttestationAdd:  withBody(addAttestation),
		api.KeyImportOpen:      withBody(openPrivateImport),
		api.KeyImportSend:      withBody(sendPrivateKeys),
	}
}

// asCaller converts the request's caller to the form that packages keys and ceremony accept.
func (r *request) asCaller() local.Caller {
	c := local.Caller{Kind: local.CallerClient, Fingerprint: r.caller.Fingerprint, Name: r.caller.Name}
	c.Workload = r.caller.workload
	switch r.caller.Role {
	case api.Operator:
		c.Kind = local.CallerOperator
	case api.Socket:
		c.Kind = local.CallerSocket
	case roleHost:
		return r.node.SelfCaller()
	}
	return c
}

// asProtectiveCaller is like [request.asCaller], for disabling a key, cancelling its deletion, and setting its labels,
// in which the Transit port records which versions it disables. These changes must work at every command version, but a
// cluster below [fsm.MinLiveVersion] may refuse a command that names a workload. They need no approval, so omitting the
// workload affects only the audit record.
func (r *request) asProtectiveCaller() local.Caller {
	c := r.asCaller()
	if r.node.View().CommandVersion() < fsm.MinLiveVersion {
		c.Workload = fsm.Workload{}
	}
	return c
}

// listKeys returns a page of the keys that the caller may see. The page is cut short at [api.MaxPageBytes].
func listKeys(ctx context.Context, r *request, q *api.KeyListQuery) (api.Keys, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Keys{}, err
	}
	filter, err := parseKeyFilter(*q)
	if err != nil {
		return api.Keys{}, err
	}

	found, next, err := r.server.keys.List(r.view, r.refreshErr, r.asCaller(), filter)
	page := api.Keys{Keys: []api.Key{}, Next: next}
	var size pageSize
	for i, key := range found {
		wire := r.keyToWire(key, 0 /* includeVersion */)
		if !size.tryAdd(wire, api.MaxPageBytes) {
			page.Next = found[i-1].Name // i > 0, because the first entry always fits
			break
		}
		page.Keys = append(page.Keys, wire)
	}
	return page, err
}

func parseKeyFilter(q api.KeyListQuery) (filter keys.Filter, err error) {
	filter = keys.Filter{Prefix: q.Prefix, After: q.After, Limit: q.Limit, Label: q.Label, Older: q.Older}
	if q.Client != "" {
		filter.Client, err = parseFingerprint(q.Client)
	}
	return filter, err
}

// keyToWire converts a key to its API form. Old destroyed versions are omitted from a very long list,
// except for includeVersion, which may be 0 for none.
func (r *request) keyToWire(key *fsm.Key, includeVersion uint64) api.Key {
	settings := apiform.KeySettings(key.Settings())
	versions, omitted := keys.VersionsToDisplay(r.view, key, includeVersion)
	wire := api.Key{
		Name: key.Name, Type: string(key.Type), Usage: verbsToWire(key.Usage), Labels: settings.Labels,
		KeyOptions: settings.KeyOptions, Clients: settings.Clients, Legacy: key.Legacy,
		CreatedAt: local.FromLogTime(key.Created), Newest: uint32(key.Newest), Versions: []api.KeyVersion{},
		Omitted: omitted,
	}
	wire.Copies = device.RequiredCopies(r.view, key)
	wire.Rule = r.ruleToWire(r.view.Rule(key.Name))
	if schedule, ok := r.view.Schedule(key.ID); ok {
		wire.RotateEverySeconds, wire.RotateAt = schedule.Every/1000, new(local.FromLogTime(schedule.Due))
	}

	// Clients lists the fingerprints to which the key is restricted. The response repeats two subsets of them:
	// TokenClients authenticate with a client token, and AbsentClients are entries that no caller can use, such as
	// those of removed clients.
	for _, client := range key.Policy.Clients {
		if r.view.AuthOf(client) == fsm.AuthToken {
			wire.TokenClients = append(wire.TokenClients, client.String())
		}
	}
	for _, client := range r.view.AbsentClients(key.Policy.Clients) {
		wire.AbsentClients = append(wire.AbsentClients, client.String())
	}

	var dataKeyCounts map[uint64]int
	if dataKeys, wrappingKey, ok := r.node.HostDataKeys(r.view); ok && wrappingKey.ID == key.ID {
		dataKeyCounts = dataKeys.CountByVersion()
	}
	// Which devices are eligible depends on the blob kind, which is usually the same for all versions.
	eligibleByKind := make(map[string][]dkek.NodeID)
	for _, v := range versions {
		var eligible []dkek.NodeID // none for a destroyed version
		if kind := v.Material.BlobKind; v.State.Live() {
			if _, cached := eligibleByKind[kind]; !cached {
				eligibleByKind[kind] = device.EligibleMembers(r.view, key.Type, kind)
			}
			eligible = eligibleByKind[kind]
		}
		version := r.versionToWire(key, v, eligible)
		version.DataKeys = dataKeyCounts[v.N]
		wire.Versions = append(wire.Versions, version)
	}
	return wire
}

// versionToWire converts a key version to its API form, with member names instead of node IDs in these lists:
//
//   - HeldBy: the nodes whose device holds the version.
//   - Homes: those of the eligible nodes whose device could hold it, and is not known to have refused it.
//   - LaterHomes: the nodes whose device could hold it after a rekey.
//   - Awaiting: the nodes that have yet to confirm its erasure, if it is being destroyed.
//   - Except: the nodes that [destroyExcept] has exempted from that confirmation.
func (r *request) versionToWire(key *fsm.Key, v *fsm.Version, eligible []dkek.NodeID) api.KeyVersion {
	wire := api.KeyVersion{
		Number: uint32(v.N), State: versionStateToWire(v.State), Public: slices.Clone(v.Material.Public),
		CreatedAt: time.UnixMilli(v.FirstCreated()).UTC(), Deleted: attributionToWire(r.view, v.Deleted),
		HeldBy: device.MemberNames(r.view, r.view.Coverage(v.Key, v.N)), Homes: []string{},
		KCV: v.Material.KCV.String(), BlobKind: v.Material.BlobKind, Weak: v.Weak, Mark: v.Mark,
		Older: r.view.IsOlder(v), Adopted: v.Adopted, Encryptions: r.view.EncryptionCount(v.Ref()).Count,
		Certificate: certificateToWire(r.view, key, v.N), HasAttestation: len(r.view.Attestations(v.Ref())) > 0,
	}
	// A symmetric version has no public key. The hash of its wrapped key identifies it in a backup.
	if key.Type.Symmetric() && v.State.Live() {
		wire.BlobHash = dkek.Hash(sha256.Sum256(v.Material.Blob)).String()
	}
	if v.Imported != nil && v.Imported.Source != (dkek.Hash{}) {
		wire.Imported = v.Imported.Source.String()
	}
	if v.State == fsm.Pending {
		due, remaining := r.node.DeletionTime(v)
		wire.DeleteAt, wire.DeleteInSeconds = new(due.UTC()), int64(remaining.Round(time.Second).Seconds())
	}
	for _, id := range eligible {
		if awaitsNewDKEK(r.view, id, v) {
			wire.LaterHomes = append(wire.LaterHomes, local.MemberName(r.view, id))
		} else if !r.node.DeviceRefusesVersion(id, v.Ref()) {
			wire.Homes = append(wire.Homes, local.MemberName(r.view, id))
		}
	}
	if tombstone, ok := r.view.Tombstone(v.Key, v.N); ok {
		for _, id := range tombstone.Awaiting {
			wire.Awaiting = append(wire.Awaiting, local.MemberName(r.view, id))
		}
		for _, id := range tombstone.Except {
			wire.Except = append(wire.Except, local.MemberName(r.view, id))
		}
	}
	return wire
}

// awaitsNewDKEK reports whether a member's device cannot load version until it has the new DKEK,
// because it still has the former DKEK and version is not wrapped under that.
func awaitsNewDKEK(view *fsm.View, id dkek.NodeID, version *fsm.Version) bool {
	if _, rekeying := view.FormerSharing(); !rekeying {
		return false
	}
	member, ok := view.Member(id)
	if !ok || member.Device == nil {
		return false
	}
	return view.IsFormer(member.Device.KCV) && version.BlobUnder(member.Device.KCV) == nil
}

// versionStateToWire returns the API's name for the state of a key version.
func versionStateToWire(s fsm.VersionState) string {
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
	return api.VersionDestroying // also the default, because it promises neither usability nor destruction
}

// lookupKey refreshes the view and resolves ref, which is NAME or NAME@VERSION. It fails if the caller may
// not see the key.
func (r *request) lookupKey(ctx context.Context, ref string) (*fsm.Key, *fsm.Version, error) {
	if err := r.refreshView(ctx); err != nil {
		return nil, nil, err
	}
	return r.server.keys.Get(r.view, r.asCaller(), ref)
}

func showKey(ctx context.Context, r *request, q *api.KeyQuery) (api.Key, error) {
	key, version, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.Key{}, err
	}
	// The members' cached reports show which devices refuse the key. A poll would make every lookup wait for a
	// member that hangs.
	return r.keyToWire(key, version.N), nil
}

func publicKey(ctx context.Context, r *request, q *api.KeyQuery) (api.PublicKey, error) {
	key, version, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.PublicKey{}, err
	}
	if key.Type.Symmetric() {
		return api.PublicKey{}, &api.Error{Code: api.CodeNotAllowed, Cause: api.CauseKeyForbids,
			Message: fmt.Sprintf("key %s is symmetric (%s) and has no public key", key.Name, key.Type),
			Hint:    "use an AES key with encrypt, decrypt or mac, and an HMAC key with mac"}
	}
	return api.PublicKey{Key: key.Name, Version: uint32(version.N), Type: string(key.Type),
		Public: version.Material.Public}, nil
}

func createKey(ctx context.Context, r *request, q *api.KeyCreateRequest) (api.Key, error) {
	settings, err := parseKeySettings(q.KeySettings)
	if err != nil {
		return api.Key{}, err
	}
	body := fsm.NewKeyCreate(q.Name, hsm.KeyType(q.Type), settings)
	body.RotateEvery = rotationPeriod(q.RotateEverySeconds).Milliseconds()
	ctx, cancel := r.limitGeneration(ctx, body.Type)
	defer cancel()
	err = r.server.keys.Create(ctx, r.asCaller(), r.id, body)
	return r.keyResponse(q.Name, err)
}

// limitGeneration limits ctx to requestTimeout unless keyType is RSA, the only family that a working device may
// need longer to generate. It does not limit the host program, which may wait much longer for approvals.
func (r *request) limitGeneration(ctx context.Context, keyType hsm.KeyType) (context.Context, context.CancelFunc) {
	if r.caller.Role == roleHost || keyType.Family() == hsm.FamilyRSA {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, requestTimeout)
}

// parseKeySettings converts the settings of a new key to their stored form, in which labels and clients are sorted.
func parseKeySettings(wire api.KeySettings) (s fsm.KeySettings, err error) {
	s.Labels, s.Legacy = keys.SortedLabels(wire.Labels), wire.Legacy
	s.Policy.KeyOptions = fsm.KeyOptions(wire.KeyOptions)
	if s.Usage, err = verbsFromWire(wire.Usage); err != nil {
		return s, err
	}
	s.Policy.Clients, err = parseFingerprints(wire.Clients)
	slices.SortFunc(s.Policy.Clients, func(a, b dkek.Fingerprint) int { return slices.Compare(a[:], b[:]) })
	return s, err
}

// importKey imports a wrapped key as a key version. The request can carry over the attributes that the version had
// at its origin, such as its number and creation time. [keys.ImportSpec] describes them.
func importKey(ctx context.Context, r *request, q *api.KeyImportRequest) (api.Key, error) {
	settings, err := parseKeySettings(q.KeySettings)
	if err != nil {
		return api.Key{}, err
	}
	spec := keys.ImportSpec{
		Name: q.Name, Type: hsm.KeyType(q.Type), KeySettings: settings, Version: uint64(q.Version),
		Disabled: q.Disabled, Older: q.Older, Weak: q.Weak, Mark: q.Mark, RequestID: r.id, File: q.File,
		KeepNumber: q.KeepNumber, Reserved: uint64(q.Reserved), WrappedHash: q.WrappedHash,
	}
	if q.CreatedAt != nil {
		spec.Created = q.CreatedAt.UnixMilli()
	}
	_, err = r.server.keys.ImportKey(ctx, r.asCaller(), spec)
	return r.keyResponse(q.Name, err)
}

// openKeyExport opens a ceremony to approve the export of one key version to the caller. After the approval, the
// caller obtains the wrapped key through [fetchKey].
func openKeyExport(ctx context.Context, r *request, q *api.KeyExportRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	terms, err := r.server.keys.ExportTerms(ctx, r.asCaller(), q.Key)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.Open(ctx, fsm.CeremonyKeyExport, options, terms))
}

// fetchKey returns the wrapped key whose export was approved in a ceremony from [openKeyExport].
func fetchKey(ctx context.Context, r *request, q *api.KeyFileRequest) (api.KeyFile, error) {
	id, err := parseCeremonyID(q.Ceremony)
	if err != nil {
		return api.KeyFile{}, err
	}
	file, err := r.server.keys.Export(ctx, r.asCaller(), id)
	return api.KeyFile{File: file}, err
}

func rotateKey(ctx context.Context, r *request, q *api.KeyRequest) (api.Key, error) {
	if key, ok := r.view.Key(q.Key); ok {
		var cancel context.CancelFunc
		ctx, cancel = r.limitGeneration(ctx, key.Type)
		defer cancel()
	}
	_, err := r.server.keys.Rotate(ctx, r.asCaller(), q.Key, r.id)
	return r.keyResponse(q.Key, err)
}

// keyResponse builds the response to a request that modifies a key. If err, the result of the modification,
// is nil, it reloads r.view and returns the key. ref is the key's name, optionally followed by @ and versions.
func (r *request) keyResponse(ref string, err error) (api.Key, error) {
	if err != nil {
		return api.Key{}, err
	}
	r.view, r.fresh = r.node.View(), true // fresh marks the view as confirmed by a quorum
	ref, _ = fsm.CutVersionRanges(ref)
	name, number, _ := keys.SplitVersion(ref) // the modification has already validated ref
	key, ok := r.view.Key(name)
	if !ok {
		return api.Key{}, local.NotFound("there is no key %.128s", name)
	}
	return r.keyToWire(key, number), nil
}

func enableKey(ctx context.Context, r *request, q *api.KeyRequest) (api.Key, error) {
	err := r.server.keys.SetDisabled(ctx, r.asCaller(), r.id, q.Key, false /* disabled */)
	return r.keyResponse(q.Key, err)
}

// disableKey disables key versions. Like other protective changes, it uses [request.withLateAudit], so that a
// failing audit sink cannot block it.
func disableKey(ctx context.Context, r *request, q *api.KeyRequest) (api.Key, error) {
	err := r.server.keys.SetDisabled(r.withLateAudit(ctx), r.asProtectiveCaller(), r.id, q.Key, true /* disabled */)
	return r.keyResponse(q.Key, err)
}

// enableMarked enables only the versions that [disableMarked] has disabled with the same mark.
func enableMarked(ctx context.Context, r *request, q *api.KeyMarkRequest) (api.Key, error) {
	err := r.server.keys.SetDisabledWithMark(ctx, r.asCaller(), r.id, q.Key, q.Mark, false /* disabled */)
	return r.keyResponse(q.Key, err)
}

// disableMarked disables versions, and tags those that were enabled with a mark, a string that the caller chooses.
// The caller can then undo its own change without enabling a version that somebody else has disabled.
func disableMarked(ctx context.Context, r *request, q *api.KeyMarkRequest) (api.Key, error) {
	ctx = r.withLateAudit(ctx)
	err := r.server.keys.SetDisabledWithMark(ctx, r.asProtectiveCaller(), r.id, q.Key, q.Mark, true /* disabled */)
	return r.keyResponse(q.Key, err)
}

func undeleteKey(ctx context.Context, r *request, q *api.KeyRequest) (api.Key, error) {
	err := r.server.keys.CancelDeletion(r.withLateAudit(ctx), r.asProtectiveCaller(), r.id, q.Key)
	return r.keyResponse(q.Key, err)
}

// deleteKey schedules a deletion, which [undeleteKey] can cancel during the waiting period.
func deleteKey(ctx context.Context, r *request, q *api.KeyDeleteRequest) (api.Key, error) {
	var after time.Duration // 0 selects the policy's waiting period
	if q.AfterSeconds != nil {
		if *q.AfterSeconds < 0 {
			return api.Key{}, local.Malformed("after_seconds must not be negative")
		}
		// The upper bound only prevents overflow, since the state machine enforces a much lower one.
		// An explicit 0 becomes a millisecond, so that it does not select the policy's period.
		seconds := min(*q.AfterSeconds, math.MaxInt64/int64(time.Second))
		after = max(time.Millisecond, time.Duration(seconds)*time.Second)
	}
	err := r.server.keys.ScheduleDeletion(ctx, r.asCaller(), r.id, q.Key, after)
	return r.keyResponse(q.Key, err)
}

func labelKey(ctx context.Context, r *request, q *api.KeyLabelsRequest) (api.Key, error) {
	err := r.server.keys.SetLabels(ctx, r.asProtectiveCaller(), r.id, q.Key, q.Labels)
	return r.keyResponse(q.Key, err)
}

// destroyExcept stops waiting for the given nodes to confirm that they have erased a key version.
func destroyExcept(ctx context.Context, r *request, q *api.DestroyExceptRequest) (api.Key, error) {
	key, _, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.Key{}, err
	}
	var nodes []dkek.NodeID
	for _, text := range q.Nodes {
		m, err := local.FindMemberExact(r.view, text)
		if err != nil {
			return api.Key{}, err
		}
		nodes = append(nodes, m.ID)
	}
	slices.SortFunc(nodes, func(x, y dkek.NodeID) int { return slices.Compare(x[:], y[:]) })
	err = r.server.keys.DestroyExcept(ctx, r.asCaller(), r.id, q.Key, nodes, "waived by "+r.caller.Name)
	return r.keyResponse(key.Name, err)
}
