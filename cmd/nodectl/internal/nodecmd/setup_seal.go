package nodecmd

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The seal secret encrypts a node's secrets on disk. The machine stores it as a TPM-encrypted systemd credential or in
// a file, or else an administrator enters it after each start. In each case node setup writes a backup, "the copy", to
// the --seal-copy directory.

// sealInTPM is the seal-source value that selects the credential loaded by the packaged systemd unit.
const sealInTPM = "credential:seal"

// A sealPlan holds the seal secret, and records where it still has to be written.
type sealPlan struct {
	secret     *secret.Bytes
	writeCopy  bool   // write the copy
	writeFile  bool   // write the file that seal-source names
	credential []byte // the TPM-encrypted secret to write, or nil
}

// sealCopyPath returns the path of the copy, or "" without --seal-copy.
func (s *setup) sealCopyPath() string {
	if s.sealCopyDir == "" {
		return ""
	}
	return filepath.Join(s.sealCopyDir, s.cfg.Name+".seal")
}

// machineSeal returns the file in which the machine stores the seal secret. Its path is empty if there is none.
func (s *setup) machineSeal() settings.SecretFile { return settings.LocateSeal(&s.cfg, s.configPath) }

func (s *setup) sealPath() string { return s.machineSeal().Path }

// planSeal chooses the seal secret without writing anything. It prefers the secret stored on the machine, then the one
// in the copy, and otherwise generates one. The plan is empty if the machine already has data that is encrypted with a
// seal secret, unless seal-source changes. The caller must wipe p.secret, even after an error.
func (s *setup) planSeal(ctx context.Context) (p sealPlan, err error) {
	secretInUse := s.hasSealedData()
	if secretInUse && !s.updates("seal-source") {
		return p, nil
	}
	if err := s.checkSealPaths(); err != nil {
		return p, err
	}

	p.writeCopy = cli.IsMissingOrEmpty(s.sealCopyPath())
	if p.writeCopy && secretInUse { // a new secret could not decrypt the node's data
		return p, cli.WithHint("mount the disk with the copy, and specify its directory with --seal-copy",
			fmt.Errorf("changing seal-source requires the node's seal secret, but %s does not exist", s.sealCopyPath()))
	}
	if p.writeCopy {
		err = sealcmd.CheckCopyPath(s.sealCopyPath(), s.cfg.Dir, s.machineSeal())
	} else {
		p.secret, err = readSeal(ctx, s.sealCopyPath())
	}
	if err != nil {
		return p, err
	}
	if secretInUse {
		if err := s.checkNodeSeal(p.secret); err != nil {
			return p, err
		}
	}

	if !cli.IsMissingOrEmpty(s.sealPath()) {
		copied := p.secret
		defer copied.Wipe()
		p.secret, err = s.reuseMachineSeal(ctx, copied)
		return p, err
	}

	// The machine stores no secret yet. An existing copy is used only if an earlier run on this machine wrote it.
	// If the node already has data, the copy has been checked against that data instead.
	if p.writeCopy {
		p.secret = secret.Random(secret.KeySize)
	} else if err := s.checkOwnCopy(p.secret); err != nil && !secretInUse {
		return p, err
	}
	if stored := s.machineSeal(); stored.InTPM() {
		p.credential, err = stored.EncryptSeal(ctx, p.secret)
	} else if stored.Path != "" {
		p.writeFile = true
		err = settings.CheckMounted("seal secret", stored.Path)
	}
	return p, err
}

// reuseMachineSeal returns the secret that the machine already stores, which must equal copied unless that is nil.
// It warns if node setup has no record of the secret. The caller must wipe the result, even after an error.
func (s *setup) reuseMachineSeal(ctx context.Context, copied *secret.Bytes) (*secret.Bytes, error) {
	stored, err := s.machineSeal().ReadSeal(ctx)
	if err != nil {
		return stored, err
	}
	if copied != nil && !stored.Equal(copied) {
		return stored, cli.WithHint("specify a different directory with --seal-copy",
			fmt.Errorf("%s and %s have different seal secrets, so the first may belong to another node",
				s.sealCopyPath(), s.sealPath()))
	}
	if s.checkOwnCopy(stored) != nil {
		s.app.Infof("warning: reusing the existing seal secret in %s: make sure that no other node has ever used it, "+
			"because a shared seal secret unlocks both nodes", s.sealPath())
	}
	return stored, nil
}

// sealRecordPath returns the path of the record by which a repeated node setup recognises its own copy. writeSeal
// stores the secret's hash there just before it writes the copy, and checkOwnCopy compares it. The record is removed
// once the node has accepted the secret.
func (s *setup) sealRecordPath() string { return filepath.Join(s.cfg.Dir, sealRecordFile) }

const sealRecordFile = "setup-seal"

func sealHash(seal *secret.Bytes) []byte {
	hash := sha256.New()
	hash.Write([]byte("keycustodian v1 setup seal"))
	seal.With(func(p []byte) { hash.Write(p) })
	return hash.Sum(nil)
}

// checkOwnCopy returns an error unless node setup wrote the copy on this machine, possibly in an interrupted run. Any
// other copy could belong to another node, and two nodes must not share a seal secret.
func (s *setup) checkOwnCopy(copied *secret.Bytes) error {
	if recorded, _ := os.ReadFile(s.sealRecordPath()); !bytes.Equal(recorded, sealHash(copied)) {
		return cli.WithHint(
			"each node needs its own seal secret: stop this node if it is running, and pass a different --seal-copy",
			fmt.Errorf("%s may be the seal secret of another node: node setup has no record of writing it "+
				"on this machine", s.sealCopyPath()))
	}
	return nil
}

// checkNodeSeal returns an error unless copied decrypts the node's key. The node cannot check this itself, because it
// is stopped while its settings change. A wrong secret in the new seal source would leave it sealed at every start.
func (s *setup) checkNodeSeal(copied *secret.Bytes) error {
	identity, err := readIdentity(s.cfg.Dir)
	if errors.Is(err, os.ErrNotExist) { // the first start was interrupted, so the record still exists
		return s.checkOwnCopy(copied)
	} else if err != nil {
		return err
	}
	nodeID, err := hex.DecodeString(identity.Node)
	if err != nil {
		return err
	}
	box, err := secret.NewBox(copied, "node key")
	if err != nil {
		return err
	}
	seed, err := box.Open(identity.SealedKey, nodeID)
	secret.Wipe(seed)
	if err != nil {
		return cli.WithHint("mount the disk with this node's copy, and repeat this command",
			fmt.Errorf("%s is not this node's seal secret, so nothing was changed", s.sealCopyPath()))
	}
	return nil
}

// checkSealPaths validates seal-source and --seal-copy. The copy must be separate from the node's data, its backups
// and the machine's own seal file.
func (s *setup) checkSealPaths() error {
	source := s.cfg.SealSource
	switch {
	case s.sealCopyDir == "":
		return usage.Errorf(
			"--seal-copy DIR is required: without a copy of its seal secret, the node cannot be repaired")
	case source == sealInTPM && !s.service.systemd && s.startCommand == "":
		return usage.Errorf("seal-source %s requires the node to run as a systemd service; "+
			"without systemd, pass --seal-source prompt", sealInTPM)
	case source != "prompt" && !filepath.IsAbs(s.sealPath()):
		return usage.Errorf("seal-source must be %s, prompt, or file: with an absolute path", sealInTPM)
	}

	copyPath, err := filepath.Abs(s.sealCopyPath())
	if err != nil {
		return err
	}
	for _, place := range []string{s.cfg.Dir, s.cfg.Backups.Dir, s.sealPath()} {
		if rel, err := filepath.Rel(place, copyPath); err == nil && filepath.IsLocal(rel) {
			return usage.Errorf("--seal-copy: the copy of the seal secret must be stored separately from %s; "+
				"specify a directory on a removable disk", place)
		}
	}
	return nil
}

func readSeal(ctx context.Context, path string) (*secret.Bytes, error) {
	return settings.SecretFile{Path: path}.ReadSeal(ctx)
}

// checkPrivateDir checks that a file that is not world-readable can be created in dir. If ownedByNode is set, it also
// checks that the node's user can own and read that file.
func (s *setup) checkPrivateDir(dir string, ownedByNode bool) error {
	probe := filepath.Join(dir, ".keycustodian-probe-"+s.cfg.Name) // several nodes may share the directory
	cli.RemoveIfEmpty(probe)
	defer cli.RemoveIfEmpty(probe)
	err := cli.WritePrivate(probe, nil)
	if errors.Is(err, os.ErrNotExist) {
		return cli.WithHint("mount the disk, or create the directory",
			fmt.Errorf("%s does not exist", secret.RedactPath(dir)))
	}
	if err == nil && ownedByNode && (s.service.chownToNode(probe) != nil || !s.service.canRead(probe)) {
		return cli.WithHint(
			"grant that user access to the directory; mount a FAT disk with -o umask=077,uid="+serviceName,
			fmt.Errorf("cannot store the seal secret in %s: "+
				"the user that runs the node must be able to own and read files there", dir))
	}
	return err
}

// writeSeal carries out p. It writes the copy first, so that the machine never stores a new secret without a backup.
func (s *setup) writeSeal(p sealPlan) error {
	if p.writeCopy {
		if err := secret.WriteFile(s.sealRecordPath(), sealHash(p.secret)); err != nil {
			return err
		}
		cli.RemoveIfEmpty(s.sealCopyPath())
		if err := sealcmd.WriteCopy(s.app, p.secret, s.sealCopyPath(), s.cfg.Name); err != nil {
			return err
		}
	}

	if p.credential != nil {
		// The credential is encrypted. It is readable so that the node can inspect its encryption method.
		return s.createFile(s.sealPath(), p.credential, 0o644, false /* ownedByNode */)
	}
	if !p.writeFile {
		return nil
	}
	text, err := secret.FormatPaperCopy(p.secret,
		"keycustodian: node "+s.cfg.Name+" reads this seal secret at each start")
	if err != nil {
		return err
	}
	defer text.Wipe()
	text.With(func(content []byte) { err = s.createFile(s.sealPath(), content, 0o600, true /* ownedByNode */) })
	return err
}
