package device

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	rejectedPINsFile = "pin-rejected"
	// maxPINAttempts bounds the file. A device has at most 15 tries. To get more rejections, it must
	// be unblocked in between, which empties the file.
	maxPINAttempts = 64
)

// PINKind tells a user PIN from an SO-PIN.
type PINKind string

const (
	UserPINKind PINKind = "user"
	SOPINKind   PINKind = "so"
)

// RejectedPINs are the PINs that must not be sent again. They are kept as keyed hashes, so that a
// thief of the disk who does not have the seal secret cannot try PINs against them. The key is
// random and sealed in the same file, so that the hashes stay valid when the seal secret changes.
type RejectedPINs struct {
	node      *local.Node
	mu        sync.Mutex
	loaded    bool
	hmacKey   *secret.Bytes // nil: none drawn yet
	sealedKey []byte        // key, as it lies in the file
	attempts  []pinAttempt
}

// rejectedPINsRecord is the file "pin-rejected", JSON.
type rejectedPINsRecord struct {
	Format int `json:"format"` // 1
	// SealedKey is the key (32 bytes) in a box of purpose "rejected PINs" with
	// the node ID as context.
	SealedKey []byte       `json:"sealed_key"`
	Attempts  []pinAttempt `json:"marks"`
}

const rejectedPINsPurpose = "rejected PINs"

// pinAttempt is one PIN. If Rejected is false, it is not known what came of sending the PIN, because
// the process ended in between.
type pinAttempt struct {
	Kind   PINKind `json:"kind"`
	Serial string  `json:"serial"` // of the device
	// Hash is HMAC-SHA256 in hexadecimal digits, see hash.
	Hash      string `json:"hash"`
	Rejected  bool   `json:"rejected"`
	TriesLeft int    `json:"left"` // tries before it was sent; -1 where the device cannot tell

	lastPINCorrect bool // the device says that no wrong PIN followed the last right one
}

// sealContext binds the sealed key to this node.
func (r *RejectedPINs) sealContext() []byte {
	id := r.node.ID()
	return id[:]
}

func newRejectedPINs(n *local.Node) *RejectedPINs { return &RejectedPINs{node: n} }

// newAttempt hashes a PIN: HMAC-SHA256 over kind, 0, serial, 0, PIN, under the file's
// key.
func (r *RejectedPINs) newAttempt(kind PINKind, serial string, pin *hsm.Secret) (pinAttempt, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return pinAttempt{}, err
	}
	if err := r.ensureKeyLocked(); err != nil {
		return pinAttempt{}, err
	}
	var sum []byte
	r.hmacKey.With(func(key []byte) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(string(kind) + "\x00" + serial + "\x00"))
		pin.With(func(p []byte) { mac.Write(p) })
		sum = mac.Sum(nil)
	})
	return pinAttempt{Kind: kind, Serial: serial, Hash: hex.EncodeToString(sum)}, nil
}

// ensureKeyLocked makes a key if there is none. It is stored with the first hash.
func (r *RejectedPINs) ensureKeyLocked() error {
	if r.hmacKey != nil {
		return nil
	}
	box, err := r.node.DeriveBox(rejectedPINsPurpose)
	if err != nil {
		return err
	}
	key := secret.Random(secret.KeySize)
	key.With(func(p []byte) { r.sealedKey = box.Seal(p, r.sealContext()) })
	r.hmacKey = key
	return nil
}

func (m pinAttempt) samePIN(o pinAttempt) bool {
	return m.Kind == o.Kind && m.Serial == o.Serial && m.Hash == o.Hash
}

// SendIfSafe sends one PIN to a device, if that is safe. A PIN that the device rejected before is
// never sent again, and the last try is never used. The PIN is recorded on disk before it is
// sent, so that this node does not send it twice if it crashes in between.
func (r *RejectedPINs) SendIfSafe(ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret, send func() error) error {
	hash, err := r.checkMaySend(ctx, device, kind, pin)
	if err != nil {
		return err
	}
	if hash == (pinAttempt{}) {
		return send()
	}
	if err := r.recordPending(hash); err != nil {
		return fmt.Errorf("the PIN was not sent, because that could not be recorded: %w", err)
	}
	err = send()
	var wrong *hsm.PINError
	var known *hsm.Error
	switch {
	case errors.As(err, &wrong):
		return errors.Join(err, r.recordRejected(hash))
	case err == nil || errors.As(err, &known):
		return errors.Join(err, r.removeAttempt(hash))
	}
	return err // it is not known whether it cost a try: the record stays
}

// checkMaySend returns an error if a PIN must not be sent, or else the hash that Guard records before
// it sends the PIN. The hash is empty for the SO-PIN of a blank device, which adopts any SO-PIN
// and compares nothing.
func (r *RejectedPINs) checkMaySend(ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret) (pinAttempt, error) {
	info, err := device.Info(ctx)
	if err != nil || kind == SOPINKind && info.State == hsm.Blank {
		return pinAttempt{}, err
	}
	left, noneWrong := -1, false
	if tries, err := device.Tries(ctx); err == nil {
		left, noneWrong = tries.User, tries.UserRight
		if kind == SOPINKind {
			left, noneWrong = tries.SO, tries.SORight
		}
	}
	hash, err := r.newAttempt(kind, info.Serial, pin)
	if err != nil {
		return pinAttempt{}, err
	}
	hash.TriesLeft, hash.lastPINCorrect = left, noneWrong
	again, last, blocked := ErrPINRejected, ErrPINLastTry, hsm.ErrPINBlocked
	if kind == SOPINKind {
		again, last, blocked = ErrSOPINRejected, ErrSOPINLastTry, hsm.ErrSOPINBlocked
	}
	refused, err := r.mustNotResend(hash)
	switch {
	case err != nil:
		return pinAttempt{}, err
	case refused:
		return pinAttempt{}, again
	case left == 0:
		return pinAttempt{}, blocked
	case left == 1:
		return pinAttempt{}, last
	}
	return hash, nil
}

// mustNotResend reports whether this PIN must not be sent because of an earlier answer. A PIN that was sent
// with unknown outcome may be sent again only if the device shows that it cost no try.
func (r *RejectedPINs) mustNotResend(m pinAttempt) (bool, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return false, err
	}
	at := slices.IndexFunc(r.attempts, m.samePIN)
	if at < 0 {
		return false, nil
	}
	old := r.attempts[at]
	return old.Rejected || !m.lastPINCorrect && (old.TriesLeft < 0 || m.TriesLeft < old.TriesLeft), nil
}

// wasRejected reports whether a device is known to have rejected this PIN.
func (r *RejectedPINs) wasRejected(kind PINKind, serial string, pin *hsm.Secret) (bool, error) {
	hash, err := r.newAttempt(kind, serial, pin)
	hash.lastPINCorrect = true
	if err != nil {
		return false, err
	}
	return r.mustNotResend(hash)
}

// recordPending records a PIN before it is sent. Other PINs that were sent with unknown outcome count
// as rejected from then on, because this one may reset the count of tries that could tell.
func (r *RejectedPINs) recordPending(m pinAttempt) error {
	r.mu.Lock()
	for i := range r.attempts {
		if old := &r.attempts[i]; old.Kind == m.Kind && old.Serial == m.Serial && !old.samePIN(m) {
			old.Rejected = true
		}
	}
	r.mu.Unlock()
	return r.putOrRemove(m, false)
}

func (r *RejectedPINs) recordRejected(m pinAttempt) error {
	m.Rejected = true
	return r.putOrRemove(m, false)
}

func (r *RejectedPINs) removeAttempt(m pinAttempt) error { return r.putOrRemove(m, true) }

// ClearUserPIN drops the hash of a user PIN that was set in a device since it was rejected there.
func (r *RejectedPINs) ClearUserPIN(serial string, pin *hsm.Secret) error {
	hash, err := r.newAttempt(UserPINKind, serial, pin)
	if err != nil {
		return err
	}
	return r.removeAttempt(hash)
}

// clearKind drops all hashes of a kind, because the device has another PIN.
func (r *RejectedPINs) clearKind(kind PINKind) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil { // a file that cannot be read is replaced
		r.attempts, r.loaded = nil, true
	}
	r.attempts = slices.DeleteFunc(r.attempts, func(m pinAttempt) bool { return m.Kind == kind })
	return r.saveLocked()
}

func (r *RejectedPINs) putOrRemove(m pinAttempt, drop bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		return err
	}
	r.attempts = slices.DeleteFunc(r.attempts, m.samePIN)
	if !drop {
		r.attempts = append(r.attempts, m)
		r.attempts = r.attempts[max(0, len(r.attempts)-maxPINAttempts):]
	}
	return r.saveLocked()
}

func (r *RejectedPINs) saveLocked() error {
	if len(r.attempts) == 0 {
		return r.node.Files().Remove(rejectedPINsFile)
	}
	content, err := json.MarshalIndent(rejectedPINsRecord{Format: 1, SealedKey: r.sealedKey, Attempts: r.attempts}, "", "  ")
	if err != nil {
		return err
	}
	return r.node.Files().Write(rejectedPINsFile, append(content, '\n'))
}

// loadLocked reads the file once.
func (r *RejectedPINs) loadLocked() error {
	if r.loaded {
		return nil
	}
	content, err := r.node.Files().Read(rejectedPINsFile)
	if errors.Is(err, fs.ErrNotExist) {
		r.loaded = true
		return nil
	}
	var record rejectedPINsRecord
	if err == nil {
		record, err = parseRejectedPINs(content)
	}
	var box *secret.Box
	if err == nil {
		box, err = r.node.DeriveBox(rejectedPINsPurpose)
	}
	var key []byte
	if err == nil {
		key, err = box.Open(record.SealedKey, r.sealContext())
	}
	if err != nil {
		return fmt.Errorf("node: the file %q cannot be read (%w): it says which PINs the device has rejected, so no PIN is sent; "+
			"put a copy of the file back, or make sure that the PIN's source has the right PIN and remove the file", rejectedPINsFile, err)
	}
	r.loaded, r.hmacKey, r.sealedKey, r.attempts = true, secret.Take(key), record.SealedKey, record.Attempts
	return nil
}

// Reseal seals the key under the next secret. If there is no key yet, it draws one, so that none
// is sealed under the former secret meanwhile.
func (r *RejectedPINs) Reseal(with *local.Resealer) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		r.node.Logger().Error("device: the rejected PINs stay as they are", "reason", err)
		return nil
	}
	if err := r.ensureKeyLocked(); err != nil {
		return err
	}
	if err := ResealRejectedPINs(with); err != nil {
		return err
	}
	box, err := secret.NewBox(with.NewSecret, rejectedPINsPurpose)
	if err != nil {
		return err
	}
	r.hmacKey.With(func(p []byte) { r.sealedKey = box.Seal(p, r.sealContext()) })
	return nil
}

// parseRejectedPINs refuses a file that this node has not written so. If a hash were lost, a PIN that
// was rejected would be sent again.
func parseRejectedPINs(content []byte) (rejectedPINsRecord, error) {
	var record rejectedPINsRecord
	if err := json.Unmarshal(content, &record); err != nil {
		return rejectedPINsRecord{}, err
	}
	if record.Format != 1 {
		return rejectedPINsRecord{}, fmt.Errorf("format %d, want 1", record.Format)
	}
	if len(record.Attempts) == 0 {
		return rejectedPINsRecord{}, errors.New("no mark in it")
	}
	for _, m := range record.Attempts {
		if hash, err := hex.DecodeString(m.Hash); err != nil || len(hash) != sha256.Size || m.Kind != UserPINKind && m.Kind != SOPINKind {
			return rejectedPINsRecord{}, errors.New("a mark in it is incomplete")
		}
	}
	return record, nil
}

// ResealRejectedPINs seals the key of the rejected PINs again, under the next secret.
func ResealRejectedPINs(r *local.Resealer) error {
	return r.ResealFile(rejectedPINsFile, rejectedPINsPurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		record, err := parseRejectedPINs(content)
		if err != nil {
			return nil, local.ErrNeitherSecretOpens
		}
		sealed, err := local.ResealData(record.SealedKey, r.NodeID[:], former, next)
		if sealed == nil {
			return nil, err
		}
		record.SealedKey = sealed
		fresh, err := json.MarshalIndent(record, "", "  ")
		return append(fresh, '\n'), err
	})
}
