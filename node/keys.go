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

// Most methods in this file delegate to package keys, through n.keys. That pointer is nil while the node is sealed,
// which keys.Keys.CheckReady reports as ErrSealed. n.local.SelfCaller identifies this process as the caller, with the
// permissions of a member.

// ImportSpec describes the key to import.
type ImportSpec struct {
	// KeySpec holds the key's properties, as for a new key. Type may be empty if File specifies the type. If
	// both specify it, they must agree.
	KeySpec
	// File is the key, wrapped under the cluster's DKEK. It is either the output of sc-hsm-tool --wrap-key or
	// a bare wrapped key in either supported format.
	File []byte
	// Version is the version number to import. 0 or 1 creates a new key. A higher number must be the next
	// version of Name, whose newest version must also have been imported. In that case, the only other fields
	// that may be set are Name, RequestID, File and Disabled.
	Version uint64
	// Disabled imports the key so that nobody can use it before it is enabled.
	Disabled bool
	// KeepNumber allows Version to be any number that Name does not use yet, so that versions can be imported
	// in any order and with gaps. The key is created if it does not exist. Otherwise its oldest version must
	// have been imported. KeepNumber requires command version 7.
	KeepNumber bool
	// Reserved is the highest version number that the key had in the system that it comes from. Later
	// rotations use higher numbers. It applies only with KeepNumber.
	Reserved uint64
}

// CreateKey generates a key in this node's device. When it succeeds, the wrapped key is committed by a majority,
// and has been proven by unwrapping it again. The key is stored durably in this device and in as many devices
// as its policy requires.
//
// After an [ErrOutcomeUnknown], retry with the request ID from the [OutcomeUnknownError]. After any other error,
// no key has been created. If the name is already in use, the error is an [ErrExists].
func (n *Node) CreateKey(ctx context.Context, spec KeySpec) (*Key, error) {
	if err := n.keys.Load().Create(ctx, n.local.SelfCaller(), keys.Spec(spec)); err != nil {
		return nil, err
	}
	return n.createdKey(spec.Name, 1 /* version */)
}

// RotateKey adds a version to a key, with the same guarantees as [Node.CreateKey]. The new version becomes the
// default. Retrying with the same request ID is idempotent. If request is zero, a new ID is generated.
//
// A disabled key must be enabled first. If the key has an approval rule, the rotation needs approvals: see
// [WithApproval].
func (n *Node) RotateKey(ctx context.Context, name string, request RequestID) (*Key, error) {
	version, err := n.keys.Load().Rotate(ctx, n.local.SelfCaller(), name, request)
	if err != nil {
		return nil, err
	}
	return n.createdKey(name, version)
}

// ScheduleRotation makes the cluster rotate a key whenever its newest version reaches the age every, which must
// be between one hour and ten years. Zero cancels the schedule. One member performs the rotation, and only while
// the newest version is enabled. If the key has an approval rule, a new schedule needs approvals.
func (n *Node) ScheduleRotation(ctx context.Context, name string, every time.Duration) error {
	return n.keys.Load().SetRotationSchedule(ctx, n.local.SelfCaller(), fsm.RequestID{}, name, every)
}

// ImportKey imports a key that was generated elsewhere and wrapped under the cluster's DKEK. This node's device
// unwraps the key and wraps it again. The key is then proven, committed and copied to other devices as in
// [Node.CreateKey], with the same guarantees and errors. Copies of the file and of the key may still exist
// outside the cluster. If the cluster already has the key, or has destroyed it, the error is an [ErrExists].
//
// From command version 14, adding a version to an existing key needs approvals under dual control, or if the key has
// an approval rule. See [WithApproval].
func (n *Node) ImportKey(ctx context.Context, spec ImportSpec) (*Key, error) {
	version, err := n.keys.Load().ImportKey(ctx, n.local.SelfCaller(), spec.toInternal())
	if err != nil {
		return nil, err
	}
	return n.createdKey(spec.Name, version)
}

// createdKey returns a handle to a version that this node has just committed. Unlike [Node.Key], it succeeds on a
// node that has since been closed or removed, because an error would imply that no key was created.
func (n *Node) createdKey(name string, number uint64) (*Key, error) {
	key, version, err := keys.FindVersion(n.local.View(), fmt.Sprintf("%s@%d", name, number))
	if err != nil {
		return nil, operr.Wrap(err, "key")
	}
	return n.newKeyHandle(key, version)
}

func (s *ImportSpec) toInternal() keys.ImportSpec {
	return keys.ImportSpec{Spec: keys.Spec(s.KeySpec), File: s.File, Version: s.Version, Disabled: s.Disabled,
		KeepNumber: s.KeepNumber, Reserved: s.Reserved}
}

// OpenKeyExport opens the ceremony that exports one version of a key, wrapped under the DKEK. ref is
// NAME@VERSION, or NAME for the newest version. Once the operators have approved the ceremony, and until it
// expires, [Node.ExportKey] on this node returns the file.
func (n *Node) OpenKeyExport(ctx context.Context, ref string, options CeremonyOptions) (*CeremonyInfo, error) {
	fillRequest, err := n.keys.Load().ExportTerms(ctx, n.local.SelfCaller(), ref)
	if err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyExport, ceremony.Options(options), fillRequest))
}

// ExportKey returns the file of an approved key export, in the format that sc-hsm-tool --unwrap-key reads. The
// file contains the replicated wrapped key, a description and, for a key pair, a self-signed certificate request.
// The caller that the operators approved can fetch it repeatedly until the ceremony expires. Each call first
// commits a record of the export.
func (n *Node) ExportKey(ctx context.Context, id fsm.CeremonyID) ([]byte, error) {
	return n.keys.Load().Export(ctx, n.local.SelfCaller(), id)
}

// EnableKey allows a disabled key to be used again. ref is NAME@VERSION for one version, or NAME for all.
func (n *Node) EnableKey(ctx context.Context, ref string) error {
	return n.keys.Load().SetDisabled(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, false)
}

// DisableKey prevents a key from being used until it is enabled again. ref is NAME@VERSION for one version, or
// NAME for all.
func (n *Node) DisableKey(ctx context.Context, ref string) error {
	return n.keys.Load().SetDisabled(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, true)
}

// DisableMarked is like [Node.DisableKey], but tags the versions that it disables with mark, so that
// [Node.EnableMarked] enables only those. Versions that were already disabled are not tagged. The tag is cleared
// if the version is disabled in any other way, enabled or deleted, and by a restore or a recovery.
//
// mark must be 1 to 64 bytes long. DisableMarked requires command version 8.
func (n *Node) DisableMarked(ctx context.Context, ref, mark string) error {
	return n.keys.Load().SetDisabledWithMark(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, mark, true)
}

// EnableMarked is like [Node.EnableKey], but enables only the versions that [Node.DisableMarked] tagged with
// mark. It succeeds even if there are none.
func (n *Node) EnableMarked(ctx context.Context, ref, mark string) error {
	return n.keys.Load().SetDisabledWithMark(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, mark, false)
}

// DeleteKey schedules the destruction of a key. ref is NAME@VERSION for one version, NAME for all, or a range
// such as NAME@1-40 (see Ranges in [fsm.KeyDelete]). after is the waiting period. If it is zero, the policy's
// period applies, which is 7 days by default.
//
// During the waiting period the key cannot be used, and [Node.UndeleteKey] cancels the deletion. A destroyed key
// can be recovered only by restoring the cluster from an older backup.
// Unlike nodectl, which skips missing and deleted versions, the HTTP API refuses a range that has a missing version
// or nothing left to delete.
func (n *Node) DeleteKey(ctx context.Context, ref string, after time.Duration) error {
	return n.keys.Load().ScheduleDeletion(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref, after)
}

// UndeleteKey cancels a pending deletion. ref has the same forms as in [Node.DeleteKey].
func (n *Node) UndeleteKey(ctx context.Context, ref string) error {
	return n.keys.Load().CancelDeletion(ctx, n.local.SelfCaller(), fsm.RequestID{}, ref)
}

// LabelKey replaces a key's labels.
func (n *Node) LabelKey(ctx context.Context, name string, labels map[string]string) error {
	return n.keys.Load().SetLabels(ctx, n.local.SelfCaller(), fsm.RequestID{}, name, labels)
}

// ListKeys returns a page of keys, including destroyed ones, with the same consistency as [Node.ShowKey]. If the
// page would be empty and no majority confirms that this node's state is current, the error is an [ErrNoLeader].
func (n *Node) ListKeys(ctx context.Context, filter KeyFilter) (KeyPage, error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return KeyPage{}, err
	}
	view, quorumErr := n.local.BestEffortView(ctx) // view is usable, but may be stale, if quorumErr is not nil
	found, next, err := n.keys.Load().List(view, quorumErr, n.local.SelfCaller(), keys.Filter(filter))
	if err != nil {
		return KeyPage{}, err
	}
	page := KeyPage{Next: next, Age: n.local.ViewAge(view)}
	for _, key := range found {
		page.Keys = append(page.Keys, n.keyInfo(view, key))
	}
	return page, nil
}

// showKey looks up NAME or NAME@VERSION in this node's state, which may be stale.
func (n *Node) showKey(caller Caller, ref string) (KeyInfo, error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return KeyInfo{}, err
	}
	view := n.local.View()
	key, _, err := n.keys.Load().Get(view, caller.toLocal(), ref)
	if err != nil {
		return KeyInfo{}, operr.Wrap(err, "show key")
	}
	return n.keyInfo(view, key), nil
}

// KeyUse describes a cryptographic operation for [Node.UseKey].
type KeyUse struct {
	// Key is NAME@VERSION, or NAME for the newest version.
	Key string
	// Verb is one of Sign, Verify, Encrypt, Decrypt, Derive and MAC.
	Verb Verbs
	// Input is a digest (RSA, ECDSA), a message (Ed25519, MAC), a plaintext, a
	// ciphertext, or the peer's SubjectPublicKeyInfo (Derive).
	Input []byte
	// Additional is the additional authenticated data for AES-GCM, or the label for RSA-OAEP.
	Additional []byte
	// Signature is the signature that Verify checks.
	Signature []byte
	// Hash is the hash function that produced the digest, or the one that OAEP uses. For OAEP, zero means
	// SHA-256. Leave it zero for all other operations.
	Hash crypto.Hash
	// Scheme is the RSA padding scheme. The default is pkcs1v15 for signatures and oaep for encryption.
	Scheme hsm.Scheme
	// Here restricts the operation to this node's device. Otherwise the operation is forwarded to another
	// node if that node's device is expected to finish sooner, or if the local device fails.
	Here bool
}

// KeyUsed is the result of an operation.
type KeyUsed struct {
	Version uint64 // the version of the key that was used
	// Output is the signature, ciphertext, plaintext, MAC or, for Derive, the X coordinate of the shared point.
	Output []byte
	// Valid is the result of Verify.
	Valid bool
	// Age is an upper bound on the staleness of the replicated state that authorised the operation.
	Age time.Duration
	// Node is the node whose device did the operation.
	Node dkek.NodeID
}

// UseKey performs one cryptographic operation on behalf of caller, normally in this node's device. Unless
// use.Here is set, another node performs it if the local device fails, or is a PKCS #11 token that is busier than
// that node's device.
func (n *Node) UseKey(ctx context.Context, caller Caller, use KeyUse) (KeyUsed, error) {
	result, err := n.keys.Load().Perform(ctx, n.keyOperationCaller(caller), keys.Operation(use))
	// A program that embeds the node may encrypt its own Raft log with this key version, and then needs the version
	// before it can read that log. persistUsedVersion ensures that such a version is also in the node's on-disk copy
	// of the state. If err is not nil, it just returns result and err.
	return n.persistUsedVersion(caller, use, result, err)
}

// Random returns up to 64 KiB of random bytes from this node's device or, if that cannot
// provide them, from another node's.
func (n *Node) Random(ctx context.Context, count int) ([]byte, error) {
	return n.keys.Load().Random(ctx, n.local.SelfCaller(), count)
}

// ShowKey describes the key NAME or NAME@VERSION as the HTTP API does. If a majority responds within a second,
// the result reflects every change that any node acknowledged before the call. Otherwise it comes from this
// node's state, which may be stale. If the key is not found, the error is an [ErrNotFound], or an [ErrNoLeader]
// if no majority responded.
func (n *Node) ShowKey(ctx context.Context, ref string) (api.Key, error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return api.Key{}, err
	}
	return n.api.DescribeKey(ctx, ref)
}

// ShowKeys returns an iterator over the keys whose names begin with prefix, sorted by name. The keys come from
// one snapshot of the state, with the same consistency as [Node.ShowKey]. If there are none and no majority
// confirms that, the error is an [ErrNoLeader].
func (n *Node) ShowKeys(ctx context.Context, prefix string) (iter.Seq[api.Key], error) {
	return n.SelectKeys(ctx, api.KeyListQuery{Prefix: prefix})
}

// SelectKeys is like [Node.ShowKeys], but returns all keys that match query. It ignores the query's limit.
func (n *Node) SelectKeys(ctx context.Context, query api.KeyListQuery) (iter.Seq[api.Key], error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return nil, err
	}
	return n.api.ListKeys(ctx, query)
}
