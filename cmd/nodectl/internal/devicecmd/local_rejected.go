package devicecmd

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// pinHashRounds slows down a brute-force search of the stored hashes. A rejected PIN is sensitive, because
// it often differs from the correct one by a single digit.
const pinHashRounds = 1 << 18

// maxRejectedPINs is how many PINs the file holds. The oldest are dropped first.
const maxRejectedPINs = 64

// lockTimeout is how long a command waits for another command that is sending a PIN to the same device. A
// card may take several seconds to respond.
const lockTimeout = 30 * time.Second

// rejectedPINs records the PINs from this user's commands that a device has rejected, so that the same
// wrong PIN does not cost a second try. It also holds replaced PINs, and those whose outcome is unknown.
//
// The PINs are stored as hashes, in one file per device under $XDG_STATE_HOME/keycustodian (by default
// ~/.local/state/keycustodian). A lock is held from openRejectedPINs until close. Without it, concurrent
// commands could overwrite each other's entries and later resend a rejected PIN.
type rejectedPINs struct {
	path string
	lock *os.File // a separate file, because each write replaces path by renaming

	Format int       `json:"format"` // 1
	Salt   []byte    `json:"salt"`   // 16 bytes
	Rounds int       `json:"rounds"`
	Hashes []pinHash `json:"marks"`
}

// pinHash identifies one PIN. Hash is the HMAC-SHA256 of the PIN, keyed with the salt, then hashed Rounds
// times with SHA-256 and encoded in hexadecimal.
type pinHash struct {
	Kind pinKind `json:"kind"`
	Hash string  `json:"hash"`
	// Left is markedRejected if the PIN counts as rejected. Otherwise the outcome is unknown, and Left is the
	// number of tries that remained before the PIN was sent, or unknownCount if the device did not report it.
	Left int `json:"left,omitempty"`
}

// markedRejected is the value of pinHash.Left for a PIN that must not be sent again.
const markedRejected = 0

func (h pinHash) same(other pinHash) bool { return h.Kind == other.Kind && h.Hash == other.Hash }

// pinKind distinguishes the user PIN from the SO-PIN.
type pinKind string

const (
	userPIN pinKind = "user"
	soPIN   pinKind = "so"
)

// openRejectedPINs locks and reads the record for the device with the given serial number. The caller must
// close it.
func openRejectedPINs(ctx context.Context, a *cli.App, serial string) (*rejectedPINs, error) {
	dir := a.Getenv("XDG_STATE_HOME")
	if dir == "" {
		home := a.Getenv("HOME")
		if home == "" {
			return nil, errors.New("neither XDG_STATE_HOME nor HOME is set")
		}
		dir = filepath.Join(home, ".local", "state")
	}
	dir = filepath.Join(dir, "keycustodian")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}

	name := filepath.Join(dir, "rejected-"+hex.EncodeToString([]byte(serial)))
	lock, err := cli.LockFile(ctx, name+".lock", lockTimeout)
	if err != nil {
		return nil, err
	}
	r := &rejectedPINs{path: name + ".json", lock: lock}
	if err := r.read(); err != nil {
		r.close()
		return nil, err
	}
	return r, nil
}

func (r *rejectedPINs) close() { r.lock.Close() }

func (r *rejectedPINs) read() error {
	content, err := os.ReadFile(r.path)
	if errors.Is(err, fs.ErrNotExist) {
		r.Format, r.Rounds, r.Salt = 1, pinHashRounds, make([]byte, 16)
		rand.Read(r.Salt)
		return nil
	}
	if err != nil {
		return err
	}
	err = json.Unmarshal(content, r)
	plausibleRounds := r.Rounds >= 1 && r.Rounds <= 100*pinHashRounds // a corrupt count could stall the command
	if err != nil || r.Format != 1 || !plausibleRounds {
		return fmt.Errorf("corrupt record of rejected PINs: delete %s if no PIN was rejected recently", r.path)
	}
	return nil
}

func (r *rejectedPINs) hash(kind pinKind, pin *secret.Bytes) pinHash {
	mac := hmac.New(sha256.New, r.Salt)
	pin.With(func(p []byte) { mac.Write(p) })
	sum := [sha256.Size]byte(mac.Sum(nil))
	for range r.Rounds {
		sum = sha256.Sum256(sum[:])
	}
	return pinHash{Kind: kind, Hash: hex.EncodeToString(sum[:])}
}

func (r *rejectedPINs) write() error {
	if len(r.Hashes) > maxRejectedPINs {
		r.Hashes = r.Hashes[len(r.Hashes)-maxRejectedPINs:]
	}
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return secret.WriteFile(r.path, content)
}

var errSentBefore = errors.New("this PIN was not sent again, to avoid using up a try: " +
	"it was rejected or replaced before, or the device never responded to it")

// retryCounter is the state that a device reports for one of its PINs.
type retryCounter struct {
	left      int  // remaining tries, or unknownCount
	noneWrong bool // the device reports no wrong PIN since the last correct one
}

func readRetryCounter(ctx context.Context, device hsm.Device, kind pinKind) retryCounter {
	tries, err := device.Tries(ctx)
	switch {
	case err != nil:
		return retryCounter{left: unknownCount}
	case kind == soPIN:
		return retryCounter{left: tries.SO, noneWrong: tries.SORight}
	}
	return retryCounter{left: tries.User, noneWrong: tries.UserRight}
}

// showsNoTryLost reports whether attempt has an unknown outcome and, according to the counter, did not cost
// a try. Such a PIN may be sent again.
func (c retryCounter) showsNoTryLost(attempt pinHash) bool {
	// attempt.Left is positive only if it is a real count: markedRejected is 0, and unknownCount is -1.
	notDecreased := attempt.Left > 0 && c.left >= attempt.Left
	return attempt.Left != markedRejected && (c.noneWrong || notDecreased)
}

// sendGuardedStrict is like sendGuarded, but treats a PIN whose response was lost as rejected, regardless
// of the device's retry counter.
func (l *Local) sendGuardedStrict(
	ctx context.Context, serial string, kind pinKind, pin *secret.Bytes, send func() error,
) error {
	// With this counter, sendGuarded records the PIN as rejected before sending it.
	return l.sendGuarded(ctx, serial, kind, retryCounter{left: markedRejected}, pin, send)
}

// sendGuarded calls send, which presents pin to the device, unless the PIN is on record as rejected and
// --again was not given. current is the device's retry counter before the call.
//
// The PIN is recorded on disk before it is sent, so that a crash cannot lead to a second try with the same
// wrong PIN. A PIN whose response was lost counts as rejected unless current shows that it cost no try.
func (l *Local) sendGuarded(
	ctx context.Context, serial string, kind pinKind, current retryCounter, pin *secret.Bytes, send func() error,
) error {
	r, err := openRejectedPINs(ctx, l.App, serial)
	if err != nil {
		return notRecordedError(err)
	}
	defer r.close()
	if err := ctx.Err(); err != nil { // send would fail without reaching the device, and leave the PIN on record
		return err
	}
	hash := r.hash(kind, pin)
	if i := slices.IndexFunc(r.Hashes, hash.same); i >= 0 && !l.resendRejected && !current.showsNoTryLost(r.Hashes[i]) {
		return cli.WithHint("use the correct PIN; if another program has since set the PIN to this value, add --again",
			fmt.Errorf("%s: %s: %w", serial, kind, errSentBefore))
	}

	r.Hashes = slices.DeleteFunc(r.Hashes, hash.same)
	// If the PIN that is about to be sent is correct, it resets the retry counter. The counter can then no
	// longer show whether an earlier attempt with an unknown outcome cost a try, so mark those as rejected.
	for i := range r.Hashes {
		if r.Hashes[i].Kind == kind {
			r.Hashes[i].Left = markedRejected
		}
	}
	hash.Left = current.left
	r.Hashes = append(r.Hashes, hash)
	if err := r.write(); err != nil {
		return notRecordedError(err)
	}

	sendErr := send()
	var wrongPIN *hsm.PINError
	var deviceErr *hsm.Error
	switch {
	case errors.As(sendErr, &wrongPIN):
		r.Hashes[len(r.Hashes)-1].Left = markedRejected // the entry appended above
	case sendErr == nil || errors.As(sendErr, &deviceErr):
		// The device accepted the PIN, or the operation definitely failed for another reason.
		r.Hashes = slices.DeleteFunc(r.Hashes, hash.same)
	default: // the outcome is unknown, so the entry remains
		return sendErr
	}
	writeErr := r.write()
	return errors.Join(sendErr, writeErr)
}

// notRecordedError returns the error for a PIN that was not sent because the attempt could not be
// recorded.
func notRecordedError(err error) error {
	if errors.Is(err, cli.ErrLocked) {
		return cli.WithHint("try again when the other nodectl command has finished",
			fmt.Errorf("the PIN was not sent, because another nodectl is sending one to this device: %w", err))
	}
	return cli.WithHint("set XDG_STATE_HOME to a writable directory",
		fmt.Errorf("the PIN was not sent, because the attempt could not be recorded on disk: %w", err))
}

// recordPINChange clears the rejected PINs of the given kind after a new PIN has been set. It records
// oldPIN as rejected, unless that is nil or equal to newPIN, so that a stale PIN file does not cost a try.
func (l *Local) recordPINChange(ctx context.Context, serial string, kind pinKind, oldPIN, newPIN *secret.Bytes) error {
	r, err := openRejectedPINs(ctx, l.App, serial)
	if err != nil {
		return err
	}
	defer r.close()
	wasEmpty := len(r.Hashes) == 0
	r.Hashes = slices.DeleteFunc(r.Hashes, func(m pinHash) bool { return m.Kind == kind })
	if oldPIN != nil && !oldPIN.Equal(newPIN) {
		r.Hashes = append(r.Hashes, r.hash(kind, oldPIN))
	}
	if wasEmpty && len(r.Hashes) == 0 { // do not create a file without entries
		return nil
	}
	return r.write()
}
