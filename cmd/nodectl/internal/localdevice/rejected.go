package localdevice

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

// pinHashRounds makes guessing from the file slow: a rejected PIN is often the right one
// except for one digit.
const pinHashRounds = 1 << 18

// maxRejectedPINs is how many PINs the file holds. The oldest are dropped first.
const maxRejectedPINs = 64

// lockTimeout is how long a command waits for another one that sends a PIN to the same device. A
// card may take some seconds to answer.
const lockTimeout = 30 * time.Second

// rejectedPINs are the PINs that a device rejected when this user sent them from the command
// line, so that no PIN costs a second try. They are stored, hashed, in one file for each
// device, in the folder keycustodian of $XDG_STATE_HOME (~/.local/state). The file is locked
// from read to close. Otherwise two commands at once would overwrite each other's entries, and
// later send a rejected PIN again.
type rejectedPINs struct {
	path string
	lock *os.File // another file than path, which is replaced by renaming

	Format int       `json:"format"` // 1
	Salt   []byte    `json:"salt"`   // 16 bytes
	Rounds int       `json:"rounds"`
	Hashes []pinHash `json:"marks"`
}

// pinHash stands for one PIN. Its Hash is HMAC-SHA256 of the PIN with the salt as key, then
// hashed with SHA-256 for Rounds rounds, in hexadecimal digits.
type pinHash struct {
	Kind pinKind `json:"kind"`
	Hash string  `json:"hash"`
	// Left is set while the device has not answered: the tries that were left before the PIN was
	// sent, or -1 if the device does not tell. 0: the device rejected the PIN.
	Left int `json:"left,omitempty"`
}

func (m pinHash) same(o pinHash) bool { return m.Kind == o.Kind && m.Hash == o.Hash }

// pinKind distinguishes the user PIN from the SO-PIN.
type pinKind string

const (
	userPIN pinKind = "user"
	soPIN   pinKind = "so"
)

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
	if err := json.Unmarshal(content, r); err != nil || r.Format != 1 || r.Rounds < 1 || r.Rounds > 100*pinHashRounds {
		return fmt.Errorf("%s cannot be read: delete it, if no PIN was rejected lately", r.path)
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

var errSentBefore = errors.New("this PIN was rejected or replaced before, or its answer never came, so it was not sent again")

// retryCounter is what a device says about one of its PINs: how many are left, -1 if it does not tell, and
// whether no wrong PIN followed the last right one.
type retryCounter struct {
	left      int
	noneWrong bool
}

func readRetryCounter(ctx context.Context, device hsm.Device, kind pinKind) retryCounter {
	all, err := device.Tries(ctx)
	switch {
	case err != nil:
		return retryCounter{left: -1}
	case kind == soPIN:
		return retryCounter{all.SO, all.SORight}
	}
	return retryCounter{all.User, all.UserRight}
}

// showsNoTryLost reports whether a PIN whose answer never came was no wrong one.
func (t retryCounter) showsNoTryLost(m pinHash) bool {
	return m.Left != 0 && (t.noneWrong || m.Left > 0 && t.left >= m.Left)
}

// sendGuardedStrict is sendGuarded for a PIN that is not sent again, whatever the device shows.
func (l *Local) sendGuardedStrict(ctx context.Context, serial string, kind pinKind, pin *secret.Bytes, send func() error) error {
	return l.sendGuarded(ctx, serial, kind, retryCounter{}, pin, send)
}

// sendGuarded sends a PIN unless the device rejected it before. It records the PIN on disk first, so
// that a crash never leads to a second try with the same wrong PIN. If the answer to a PIN never
// came, it sends that PIN again only if the device shows that it cost no try.
func (l *Local) sendGuarded(ctx context.Context, serial string, kind pinKind, current retryCounter, pin *secret.Bytes, send func() error) error {
	r, err := openRejectedPINs(ctx, l.App, serial)
	if err != nil {
		return notRecordedError(err)
	}
	defer r.close()
	hash := r.hash(kind, pin)
	if i := slices.IndexFunc(r.Hashes, hash.same); i >= 0 && !l.resendRejected && !current.showsNoTryLost(r.Hashes[i]) {
		return cli.WithHint("give the right one; if another program has set this one since, add --again",
			fmt.Errorf("%s: %s: %w", serial, kind, errSentBefore))
	}
	r.Hashes = slices.DeleteFunc(r.Hashes, hash.same)
	for i := range r.Hashes { // this PIN may restore the tries, which then tell nothing about the others
		if r.Hashes[i].Kind == kind {
			r.Hashes[i].Left = 0
		}
	}
	hash.Left = current.left
	r.Hashes = append(r.Hashes, hash)
	if err := r.write(); err != nil {
		return notRecordedError(err)
	}
	err = send()
	var wrong *hsm.PINError
	var deviceErr *hsm.Error
	switch {
	case errors.As(err, &wrong):
		r.Hashes[len(r.Hashes)-1].Left = 0
	case err == nil || errors.As(err, &deviceErr):
		r.Hashes = slices.DeleteFunc(r.Hashes, hash.same)
	default: // the answer never came
		return err
	}
	return errors.Join(err, r.write())
}

func notRecordedError(err error) error {
	if errors.Is(err, cli.ErrLocked) {
		return cli.WithHint("try again when it has ended", fmt.Errorf("the PIN was not sent, because another nodectl is sending one to this device: %w", err))
	}
	return cli.WithHint("name a folder that can be written with XDG_STATE_HOME", fmt.Errorf("the PIN was not sent, because that could not be recorded: %w", err))
}

// recordPINChange forgets the rejected PINs of a kind, after a new PIN was set. It records the former
// PIN as rejected, if it is known: a file that still holds it then costs no try.
func (l *Local) recordPINChange(ctx context.Context, serial string, kind pinKind, oldPIN, newPIN *secret.Bytes) error {
	r, err := openRejectedPINs(ctx, l.App, serial)
	if err != nil {
		return err
	}
	defer r.close()
	before := len(r.Hashes)
	r.Hashes = slices.DeleteFunc(r.Hashes, func(m pinHash) bool { return m.Kind == kind })
	if oldPIN != nil && !oldPIN.Equal(newPIN) {
		r.Hashes = append(r.Hashes, r.hash(kind, oldPIN))
	}
	if before+len(r.Hashes) == 0 { // without entries, write no file
		return nil
	}
	return r.write()
}
