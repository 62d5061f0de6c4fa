package device

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	attestationFolder = "attestations"
	// statementPrefix begins the name of a statement's file. The fingerprint of the public key follows.
	statementPrefix = attestationFolder + "/key-"
	// chainFile is the card's file with its certificates.
	chainFile = "2F02"
	// unwrapHolder is the holder in the requests that the driver and key export write. No card has signed them.
	unwrapHolder = "UTKCUST00001"
	// rescueTime limits the reading of all statements in a card.
	rescueTime = 2 * time.Minute
)

// Attestations keeps what this node's devices have signed when they made keys, which they never sign again. Each
// statement is first written to a file, and from there it is committed as soon as the cluster takes it. The file stays
// until the version is destroyed, because a restore can go back to a state without the statement.
type Attestations struct {
	node   *local.Node
	device *Device
	wakes  chan struct{} // of commitDue

	rescuing   wait.Lock
	rescued    string            // serial of the device that was read; under rescuing
	unsaved    map[string][]byte // its files, while the disk fails; under rescuing
	committing wait.Lock         // so that a creation and commitDue do not both propose a statement

	mu    sync.Mutex
	files map[string]bool // the names of the statements' files
	due   touched         // versions to compare with the files

	// Only commitDue uses these.
	loaded  bool                    // the folder was listed
	basis   string                  // see attestationBasis
	pending map[fsm.VersionRef]bool // versions that have a file, and are not settled yet
}

// errUnreadable is a failure that concerns only one statement.
var errUnreadable = errors.New("cannot read the attestation of a key")

// statementFile is the content of a statement's file.
type statementFile struct {
	Format    string `json:"format"`
	Statement []byte `json:"statement"`
	Chain     []byte `json:"chain"`
}

func newAttestations(d *Device) *Attestations {
	return &Attestations{
		node: d.node, device: d, wakes: make(chan struct{}, 1), files: map[string]bool{},
		rescuing: wait.NewLock(), committing: wait.NewLock(), pending: map[fsm.VersionRef]bool{},
	}
}

// Attestations keeps what the device has signed about the keys that it made.
func (d *Device) Attestations() *Attestations { return d.attestations }

func statementName(public []byte) string {
	fingerprint := fsm.FingerprintOf(public)
	return fmt.Sprintf("%s%x", statementPrefix, fingerprint[:])
}

// Save makes the statement about a public key durable on this node.
func (a *Attestations) Save(public []byte, statement hsm.Attestation) error {
	content, err := json.Marshal(statementFile(statement))
	if err == nil {
		err = a.node.Files().Write(statementName(public), content)
	}
	if err != nil {
		return fmt.Errorf("save the attestation of a key: %w", err)
	}
	a.note(statementName(public))
	return nil
}

func (a *Attestations) note(name string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.files[name] = true
}

func (a *Attestations) has(public []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.files) > 0 && a.files[statementName(public)]
}

// Forget removes the statement about a key that is destroyed, or was certainly not committed.
// A file that cannot be removed does no harm.
func (a *Attestations) Forget(public []byte) {
	if name := statementName(public); a.node.Files().Remove(name) == nil {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.files, name)
	}
}

// read returns the statement about a public key, or nil if its file is missing or damaged.
func (a *Attestations) read(public []byte) (*hsm.Attestation, error) {
	content, err := a.node.Files().Read(statementName(public))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("%w: %w", errUnreadable, err)
	}
	var file statementFile
	if err := json.Unmarshal(content, &file); err != nil {
		a.warn(statementName(public), err)
		return nil, nil
	}
	return new(hsm.Attestation(file)), nil
}

func (a *Attestations) warn(file string, reason error) {
	a.node.Logger().Warn("device: a file with an attestation cannot be used", "file", file, "reason", reason)
}

// rescue saves the statements that are only in the device, because an older build had it make the keys. It reads each
// device once. A failure of the disk is an error, but one of the device is not: keys must stay usable, and a faulty
// device must stay erasable.
func (a *Attestations) rescue(ctx context.Context, serial string) error {
	card, attests := a.device.bare.(hsm.Attester)
	if !attests {
		return nil
	}
	if err := a.rescuing.Take(ctx); err != nil {
		return err
	}
	defer a.rescuing.Give()
	if a.rescued != serial {
		if a.unsaved = a.readCard(ctx, card, serial); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	if err := a.saveCardFiles(a.unsaved); err != nil {
		return fmt.Errorf("the device is not changed before its attestations are saved: %w", err)
	}
	a.unsaved = nil
	return nil
}

// readCard returns the files that a card gives in two tries. A card that is gone is read again at the next rescue.
func (a *Attestations) readCard(ctx context.Context, card hsm.Attester, serial string) map[string][]byte {
	bounded, cancel := context.WithTimeout(ctx, rescueTime)
	defer cancel()
	all := map[string][]byte{}
	files, err := card.Attestations(bounded)
	if maps.Copy(all, files); err != nil {
		files, err = card.Attestations(bounded)
		maps.Copy(all, files)
	}
	if err != nil && ctx.Err() == nil {
		a.node.Logger().Warn("device: not all of its attestations can be read", "reason", WithoutPath(err))
	}
	if ctx.Err() == nil && !errors.Is(err, hsm.ErrGone) {
		a.rescued = serial
	}
	return all
}

// saveCardFiles saves those statements among a card's files that have no file of their own yet.
func (a *Attestations) saveCardFiles(files map[string][]byte) error {
	for id, content := range files {
		request, err := cvc.ParseRequest(content)
		if id == chainFile || err != nil || request.Holder == unwrapHolder {
			continue
		}
		public, err := MarshalPublic(request.Public)
		if err != nil {
			continue // no version has such a key
		}
		if saved, _ := a.read(public); saved != nil {
			continue
		}
		statement := hsm.Attestation{Format: hsm.AttestationCVC, Statement: content, Chain: files[chainFile]}
		if err := a.Save(public, statement); err != nil {
			return err
		}
		a.touch(touched{all: true})
	}
	return nil
}

// load lists the folder. Release 0.3.0 wrote all files of a card into one file there, which stays as it is.
func (a *Attestations) load() error {
	names, err := a.node.Files().List(attestationFolder)
	if err != nil {
		return err
	}
	for _, name := range names {
		if strings.HasPrefix(name, statementPrefix) {
			a.note(name)
			continue
		}
		var files map[string][]byte
		content, err := a.node.Files().Read(name)
		if err == nil {
			err = json.Unmarshal(content, &files)
		}
		if err != nil {
			a.warn(name, err)
		} else if err := a.saveCardFiles(files); err != nil {
			return err
		}
	}
	return nil
}
