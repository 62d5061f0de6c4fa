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
	rejectedFile = "pin-rejected"
	// maxRejected bounds the file. A device has at most 15 tries. To get more rejections, it must
	// be unblocked in between, which empties the file.
	maxRejected = 64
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
	node   *local.Node
	mu     sync.Mutex
	read   bool
	key    *secret.Bytes // nil: none drawn yet
	sealed []byte        // key, as it lies in the file
	list   []pinHash
}

// rejectedRecord is the file "pin-rejected", JSON.
type rejectedRecord struct {
	Format int `json:"format"` // 1
	// SealedKey is the key (32 bytes) in a box of purpose "rejected PINs" with
	// the node ID as context.
	SealedKey []byte    `json:"sealed_key"`
	Hashes    []pinHash `json:"marks"`
}

const rejectedPurpose = "rejected PINs"

// pinHash is one PIN. If Rejected is false, it is not known what came of sending the PIN, because
// the process ended in between.
type pinHash struct {
	Kind   PINKind `json:"kind"`
	Serial string  `json:"serial"` // of the device
	// Hash is HMAC-SHA256 in hexadecimal digits, see hash.
	Hash     string `json:"hash"`
	Rejected bool   `json:"rejected"`
	Left     int    `json:"left"` // tries before it was sent; -1 where the device cannot tell

	noneWrong bool // the device says that no wrong PIN followed the last right one
}

// context binds the sealed key to this node.
func (r *RejectedPINs) context() []byte {
	id := r.node.ID()
	return id[:]
}

func newRejectedPINs(n *local.Node) *RejectedPINs { return &RejectedPINs{node: n} }

// hash hashes a PIN: HMAC-SHA256 over kind, 0, serial, 0, PIN, under the file's
// key.
func (r *RejectedPINs) hash(kind PINKind, serial string, pin *hsm.Secret) (pinHash, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.load(); err != nil {
		return pinHash{}, err
	}
	if err := r.draw(); err != nil {
		return pinHash{}, err
	}
	var sum []byte
	r.key.With(func(key []byte) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(string(kind) + "\x00" + serial + "\x00"))
		pin.With(func(p []byte) { mac.Write(p) })
		sum = mac.Sum(nil)
	})
	return pinHash{Kind: kind, Serial: serial, Hash: hex.EncodeToString(sum)}, nil
}

// draw makes a key if there is none. It is stored with the first hash.
func (r *RejectedPINs) draw() error {
	if r.key != nil {
		return nil
	}
	box, err := r.node.DeriveBox(rejectedPurpose)
	if err != nil {
		return err
	}
	key := secret.Random(secret.KeySize)
	key.With(func(p []byte) { r.sealed = box.Seal(p, r.context()) })
	r.key = key
	return nil
}

func (m pinHash) same(o pinHash) bool {
	return m.Kind == o.Kind && m.Serial == o.Serial && m.Hash == o.Hash
}

// Guard sends one PIN to a device, if that is safe. A PIN that the device rejected before is
// never sent again, and the last try is never used. The PIN is recorded on disk before it is
// sent, so that this node does not send it twice if it crashes in between.
func (r *RejectedPINs) Guard(ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret, send func() error) error {
	hash, err := r.maySend(ctx, device, kind, pin)
	if err != nil {
		return err
	}
	if hash == (pinHash{}) {
		return send()
	}
	if err := r.sending(hash); err != nil {
		return fmt.Errorf("the PIN was not sent, because that could not be recorded: %w", err)
	}
	err = send()
	var wrong *hsm.PINError
	var known *hsm.Error
	switch {
	case errors.As(err, &wrong):
		return errors.Join(err, r.reject(hash))
	case err == nil || errors.As(err, &known):
		return errors.Join(err, r.clear(hash))
	}
	return err // it is not known whether it cost a try: the record stays
}

// maySend returns an error if a PIN must not be sent, or else the hash that Guard records before
// it sends the PIN. The hash is empty for the SO-PIN of a blank device, which adopts any SO-PIN
// and compares nothing.
func (r *RejectedPINs) maySend(ctx context.Context, device hsm.Device, kind PINKind, pin *hsm.Secret) (pinHash, error) {
	info, err := device.Info(ctx)
	if err != nil || kind == SOPINKind && info.State == hsm.Blank {
		return pinHash{}, err
	}
	left, noneWrong := -1, false
	if tries, err := device.Tries(ctx); err == nil {
		left, noneWrong = tries.User, tries.UserRight
		if kind == SOPINKind {
			left, noneWrong = tries.SO, tries.SORight
		}
	}
	hash, err := r.hash(kind, info.Serial, pin)
	if err != nil {
		return pinHash{}, err
	}
	hash.Left, hash.noneWrong = left, noneWrong
	again, last, blocked := ErrPINRejected, ErrLastTry, hsm.ErrPINBlocked
	if kind == SOPINKind {
		again, last, blocked = ErrSOPINRejected, ErrSOPINLastTry, hsm.ErrSOPINBlocked
	}
	refused, err := r.refuses(hash)
	switch {
	case err != nil:
		return pinHash{}, err
	case refused:
		return pinHash{}, again
	case left == 0:
		return pinHash{}, blocked
	case left == 1:
		return pinHash{}, last
	}
	return hash, nil
}

// refuses reports whether this PIN must not be sent because of an earlier answer. A PIN that was sent
// with unknown outcome may be sent again only if the device shows that it cost no try.
func (r *RejectedPINs) refuses(m pinHash) (bool, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.load(); err != nil {
		return false, err
	}
	at := slices.IndexFunc(r.list, m.same)
	if at < 0 {
		return false, nil
	}
	old := r.list[at]
	return old.Rejected || !m.noneWrong && (old.Left < 0 || m.Left < old.Left), nil
}

// has reports whether a device is known to have rejected this PIN.
func (r *RejectedPINs) has(kind PINKind, serial string, pin *hsm.Secret) (bool, error) {
	hash, err := r.hash(kind, serial, pin)
	hash.noneWrong = true
	if err != nil {
		return false, err
	}
	return r.refuses(hash)
}

// sending records a PIN before it is sent. Other PINs that were sent with unknown outcome count
// as rejected from then on, because this one may reset the count of tries that could tell.
func (r *RejectedPINs) sending(m pinHash) error {
	r.mu.Lock()
	for i := range r.list {
		if old := &r.list[i]; old.Kind == m.Kind && old.Serial == m.Serial && !old.same(m) {
			old.Rejected = true
		}
	}
	r.mu.Unlock()
	return r.change(m, false)
}

func (r *RejectedPINs) reject(m pinHash) error {
	m.Rejected = true
	return r.change(m, false)
}

func (r *RejectedPINs) clear(m pinHash) error { return r.change(m, true) }

// Accepts drops the hash of a user PIN that was set in a device since it was rejected there.
func (r *RejectedPINs) Accepts(serial string, pin *hsm.Secret) error {
	hash, err := r.hash(UserPINKind, serial, pin)
	if err != nil {
		return err
	}
	return r.clear(hash)
}

// forget drops all hashes of a kind, because the device has another PIN.
func (r *RejectedPINs) forget(kind PINKind) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.load(); err != nil { // a file that cannot be read is replaced
		r.list, r.read = nil, true
	}
	r.list = slices.DeleteFunc(r.list, func(m pinHash) bool { return m.Kind == kind })
	return r.store()
}

func (r *RejectedPINs) change(m pinHash, drop bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.load(); err != nil {
		return err
	}
	r.list = slices.DeleteFunc(r.list, m.same)
	if !drop {
		r.list = append(r.list, m)
		r.list = r.list[max(0, len(r.list)-maxRejected):]
	}
	return r.store()
}

func (r *RejectedPINs) store() error {
	if len(r.list) == 0 {
		return r.node.Files().Remove(rejectedFile)
	}
	content, err := json.MarshalIndent(rejectedRecord{Format: 1, SealedKey: r.sealed, Hashes: r.list}, "", "  ")
	if err != nil {
		return err
	}
	return r.node.Files().Write(rejectedFile, append(content, '\n'))
}

// load reads the file once.
func (r *RejectedPINs) load() error {
	if r.read {
		return nil
	}
	content, err := r.node.Files().Read(rejectedFile)
	if errors.Is(err, fs.ErrNotExist) {
		r.read = true
		return nil
	}
	var record rejectedRecord
	if err == nil {
		record, err = parseRejected(content)
	}
	var box *secret.Box
	if err == nil {
		box, err = r.node.DeriveBox(rejectedPurpose)
	}
	var key []byte
	if err == nil {
		key, err = box.Open(record.SealedKey, r.context())
	}
	if err != nil {
		return fmt.Errorf("node: the file %q cannot be read (%w): it says which PINs the device has rejected, so no PIN is sent; "+
			"put a copy of the file back, or make sure that the PIN's source has the right PIN and remove the file", rejectedFile, err)
	}
	r.read, r.key, r.sealed, r.list = true, secret.Take(key), record.SealedKey, record.Hashes
	return nil
}

// Reseal seals the key under the next secret. If there is no key yet, it draws one, so that none
// is sealed under the former secret meanwhile.
func (r *RejectedPINs) Reseal(with *local.Resealer) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.load(); err != nil {
		r.node.Logger().Error("device: the rejected PINs stay as they are", "reason", err)
		return nil
	}
	if err := r.draw(); err != nil {
		return err
	}
	if err := ResealRejected(with); err != nil {
		return err
	}
	box, err := secret.NewBox(with.NewSecret, rejectedPurpose)
	if err != nil {
		return err
	}
	r.key.With(func(p []byte) { r.sealed = box.Seal(p, r.context()) })
	return nil
}

// parseRejected refuses a file that this node has not written so. If a hash were lost, a PIN that
// was rejected would be sent again.
func parseRejected(content []byte) (rejectedRecord, error) {
	var record rejectedRecord
	if err := json.Unmarshal(content, &record); err != nil {
		return rejectedRecord{}, err
	}
	if record.Format != 1 {
		return rejectedRecord{}, fmt.Errorf("format %d, want 1", record.Format)
	}
	if len(record.Hashes) == 0 {
		return rejectedRecord{}, errors.New("no mark in it")
	}
	for _, m := range record.Hashes {
		if hash, err := hex.DecodeString(m.Hash); err != nil || len(hash) != sha256.Size || m.Kind != UserPINKind && m.Kind != SOPINKind {
			return rejectedRecord{}, errors.New("a mark in it is incomplete")
		}
	}
	return record, nil
}

// ResealRejected seals the key of the rejected PINs again, under the next secret.
func ResealRejected(r *local.Resealer) error {
	return r.ResealFile(rejectedFile, rejectedPurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		record, err := parseRejected(content)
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
