package node

import (
	"context"
	"crypto"
	"fmt"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// ImportSpec describes the key to import.
type ImportSpec struct {
	// KeySpec has the properties of the key, as for a new one. Type may be empty if the
	// file shows it. If both have a type, they must agree.
	KeySpec
	// File is a file of sc-hsm-tool --wrap-key, or a bare blob of either kind, wrapped
	// under the cluster's DKEK.
	File []byte
	// Version is the number of the version. 0 or 1 makes a new key. A higher number is
	// the next version of Name, whose newest version must have been imported too. Then
	// only Name, RequestID, File and Disabled may be set.
	Version uint64
	// Disabled imports the key so that nobody can use it before it is enabled.
	Disabled bool
	// KeepNumber lets Version be any number that no version of Name has, so versions can
	// come in any order and with gaps. The key is made if there is none. Otherwise its
	// oldest version must have been imported. This takes command version 7.
	KeepNumber bool
	// Reserved, with KeepNumber, is the highest number that the key had where it comes
	// from. Rotations go on above it.
	Reserved uint64
}

// CreateKey makes a key in this node's device. When it returns, the wrapped key is committed
// by a majority, and was proven by unwrapping it again. The key is stored durably in this
// device and in as many devices as its policy requires. After an [ErrOutcomeUnknown], repeat
// the call with the request ID that the [OutcomeUnknownError] names. After every other error
// there is no new key. If the name is taken, the error is an [ErrExists].
func (n *Node) CreateKey(ctx context.Context, spec KeySpec) (*Key, error) {
	if err := n.keys.Create(ctx, n.local.SelfCaller(), keys.Spec(spec)); err != nil {
		return nil, err
	}
	return n.Key(ctx, spec.Name+"@1")
}

// RotateKey adds a version to a key. The new version is the default from then on. It has
// the same guarantees as a key from CreateKey. A request ID makes a repetition harmless;
// zero draws a new one.
func (n *Node) RotateKey(ctx context.Context, name string, request RequestID) (*Key, error) {
	version, err := n.keys.Rotate(ctx, n.local.SelfCaller(), name, request)
	if err != nil {
		return nil, err
	}
	return n.Key(ctx, fmt.Sprintf("%s@%d", name, version))
}

// ScheduleRotation has a key rotated whenever its newest version is this old, an hour to ten years. 0 ends
// that. One member does it for the cluster, and only while the newest version is enabled. This takes command
// version 9.
func (n *Node) ScheduleRotation(ctx context.Context, name string, every time.Duration) error {
	return n.keys.SetRotationSchedule(ctx, n.local.SelfCaller(), fsm.RequestID{}, name, every)
}

// ImportKey imports a key that was made elsewhere and wrapped under the cluster's DKEK.
// This node's device unwraps it and wraps it again. It is then proven, committed and
// copied to other devices as in CreateKey, with the same guarantees and the same errors.
// There may be other copies of the file, and of the key. If the cluster has the key, or
// had it and destroyed it, the error is an [ErrExists].
func (n *Node) ImportKey(ctx context.Context, spec ImportSpec) (*Key, error) {
	version, err := n.keys.ImportKey(ctx, n.local.SelfCaller(), spec.toInternal())
	if err != nil {
		return nil, err
	}
	return n.Key(ctx, fmt.Sprintf("%s@%d", spec.Name, version))
}

func (s *ImportSpec) toInternal() keys.ImportSpec {
	return keys.ImportSpec{Spec: keys.Spec(s.KeySpec), File: s.File, Version: s.Version, Disabled: s.Disabled, KeepNumber: s.KeepNumber, Reserved: s.Reserved}
}

// OpenKeyExport opens the ceremony that lets one version of a key out, wrapped under the DKEK:
// NAME for the newest version, or NAME@VERSION. It waits for the approvals of operators. Then
// [Node.ExportKey] returns the file, on this node, until the ceremony expires.
func (n *Node) OpenKeyExport(ctx context.Context, ref string, options CeremonyOptions) (*CeremonyInfo, error) {
	terms, err := n.keys.ExportTerms(ctx, n.local.SelfCaller(), ref)
	if err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyExport, ceremony.Options(options), terms))
}

// ExportKey returns the file of an approved export, in the format of sc-hsm-tool
// --unwrap-key: the wrapped key as it is replicated, a description, and for a key pair a
// request that the key signed for itself. Each call first commits a record that the file
// is handed out. Until the ceremony expires, the caller that the operators approved can
// get the file again.
func (n *Node) ExportKey(ctx context.Context, id fsm.CeremonyID) ([]byte, error) {
	return n.keys.Export(ctx, n.local.SelfCaller(), id)
}

// EnableKey allows the use of a version again, or with NAME of all versions.
func (n *Node) EnableKey(ctx context.Context, ref string) error {
	return n.keys.SetDisabled(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, false)
}

// DisableKey forbids the use of a version, or with NAME of all versions, until it
// is enabled again.
func (n *Node) DisableKey(ctx context.Context, ref string) error {
	return n.keys.SetDisabled(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, true)
}

// DisableMarked is [Node.DisableKey] with a mark of 1 to 64 bytes, which the versions get that were
// enabled. Any other disabling clears it, as do enabling, a deletion, a restore and a recovery.
// This takes command version 8.
func (n *Node) DisableMarked(ctx context.Context, ref, mark string) error {
	return n.keys.SetDisabledWithMark(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, mark, true)
}

// EnableMarked is [Node.EnableKey] for the versions that have this mark. It is no error if none has.
func (n *Node) EnableMarked(ctx context.Context, ref, mark string) error {
	return n.keys.SetDisabledWithMark(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, mark, false)
}

// DeleteKey destroys a version, or with NAME all versions, after a waiting time; 0 is
// that of the policy, by default 7 days. Until then the key cannot be used, and
// UndeleteKey cancels the deletion. A destroyed key comes back only if the cluster is
// restored from an older backup. Both also take NAME@1-40: see Ranges in [fsm.KeyDelete].
func (n *Node) DeleteKey(ctx context.Context, ref string, after time.Duration) error {
	return n.keys.ScheduleDeletion(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, after)
}

// UndeleteKey cancels a deletion that is still waiting.
func (n *Node) UndeleteKey(ctx context.Context, ref string) error {
	return n.keys.CancelDeletion(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref)
}

// LabelKey replaces a key's labels.
func (n *Node) LabelKey(ctx context.Context, name string, labels map[string]string) error {
	return n.keys.SetLabels(ctx, n.local.SelfCaller(), fsm.RequestID{}, name, labels)
}

// ListKeys returns a page of keys, including destroyed ones. It is as current as the result of
// [Node.ShowKey]. A page that no majority has confirmed is never empty: the error is then an
// [ErrNoLeader].
func (n *Node) ListKeys(ctx context.Context, filter KeyFilter) (KeyPage, error) {
	if err := n.keys.CheckReady(); err != nil {
		return KeyPage{}, err
	}
	view, unconfirmed := n.local.BestEffortView(ctx)
	found, next, err := n.keys.List(view, unconfirmed, n.local.SelfCaller(), keys.Filter(filter))
	if err != nil {
		return KeyPage{}, err
	}
	page := KeyPage{Next: next, Age: n.local.ViewAge(view)}
	for _, key := range found {
		page.Keys = append(page.Keys, n.keyInfo(view, key))
	}
	return page, nil
}

// showKey returns one key, for NAME or NAME@VERSION.
func (n *Node) showKey(caller Caller, ref string) (KeyInfo, error) {
	if err := n.keys.CheckReady(); err != nil {
		return KeyInfo{}, err
	}
	view := n.local.View()
	key, _, err := n.keys.Get(view, caller.toLocal(), ref)
	if err != nil {
		return KeyInfo{}, operr.Wrap(err, "show key")
	}
	return n.keyInfo(view, key), nil
}

// KeyUse is one operation with a key.
type KeyUse struct {
	// Key is NAME, which is its newest version, or NAME@VERSION.
	Key string
	// Verb is one of Sign, Verify, Encrypt, Decrypt, Derive and MAC.
	Verb Verbs
	// Input is a digest (RSA, ECDSA), a message (Ed25519, MAC), a plaintext, a
	// ciphertext, or the peer's SubjectPublicKeyInfo (Derive).
	Input []byte
	// Additional is authenticated with AES-GCM, and is the label of OAEP.
	Additional []byte
	// Signature is the signature that Verify checks.
	Signature []byte
	// Hash is the hash of the digest, or of OAEP, where 0 is SHA-256. It is zero for
	// everything else.
	Hash crypto.Hash
	// Scheme is that of RSA; empty is pkcs1v15 for signatures and oaep for encryption.
	Scheme hsm.Scheme
	// Here allows only this node's own device. Otherwise another node's device does the
	// operation if that is expected to be done sooner, or if this one fails.
	Here bool
}

// KeyUsed is the result of an operation.
type KeyUsed struct {
	Version uint64
	// Output is the signature, ciphertext, plaintext, shared X or MAC.
	Output []byte
	// Valid is the result of Verify.
	Valid bool
	// Age is the greatest possible age of the state that allowed the operation.
	Age time.Duration
	// Node is the node whose device did the operation.
	Node dkek.NodeID
}

// UseKey does one operation for a caller, in this node's device. If that is a token which has
// more to do than another node's, or if it fails, the other one does it.
func (n *Node) UseKey(ctx context.Context, caller Caller, use KeyUse) (KeyUsed, error) {
	used, err := n.keys.Perform(ctx, n.keyOperationCaller(caller), keys.Operation(use))
	return n.persistUsedVersion(caller, use, used, err)
}

// Random returns up to 64 KiB of random bytes from this node's device or, if that cannot
// provide them, from another node's.
func (n *Node) Random(ctx context.Context, count int) ([]byte, error) {
	return n.keys.Random(ctx, n.local.SelfCaller(), count)
}

// ShowKey returns a key by NAME or NAME@VERSION, in the form of the HTTP API. If a
// majority answers within a second, the result includes everything that any node
// acknowledged before the call; otherwise it is what this node knows. If there is no such
// key, the error is an [ErrNotFound], or without a majority an [ErrNoLeader].
func (n *Node) ShowKey(ctx context.Context, ref string) (api.Key, error) {
	if err := n.keys.CheckReady(); err != nil {
		return api.Key{}, err
	}
	return n.api.DescribeKey(ctx, ref)
}

// ShowKeys yields the keys whose names begin with prefix, sorted by name, all from the
// same moment. They are as current as those of [Node.ShowKey]. If there are none and no majority
// confirms that, the error is an [ErrNoLeader].
func (n *Node) ShowKeys(ctx context.Context, prefix string) (iter.Seq[api.Key], error) {
	return n.SelectKeys(ctx, api.KeyListQuery{Prefix: prefix})
}

// SelectKeys is [Node.ShowKeys] for all keys that a query selects. It ignores the query's limit.
func (n *Node) SelectKeys(ctx context.Context, query api.KeyListQuery) (iter.Seq[api.Key], error) {
	if err := n.keys.CheckReady(); err != nil {
		return nil, err
	}
	return n.api.ListKeys(ctx, query)
}
