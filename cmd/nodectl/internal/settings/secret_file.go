package settings

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A SecretFile is the file from which a node obtains a secret at each start.
type SecretFile struct {
	Path       string // empty if the secret has no known file, for example because it is typed
	credential string // the name of the encrypted systemd credential; empty for a plain file
}

// LocateSecret returns the file behind source, a setting of the node whose configuration is at configPath.
func LocateSecret(source, configPath string) SecretFile {
	if path, isFile := strings.CutPrefix(source, "file:"); isFile {
		return SecretFile{Path: path}
	}
	name, isCredential := strings.CutPrefix(source, "credential:")
	if !isCredential || configPath != ServiceConfig { // only the packaged service has a known unit
		return SecretFile{}
	}
	c, found := findCredential("" /* root */, ServiceName+".service", name)
	switch {
	case !found:
		return SecretFile{}
	case c.encrypted:
		return SecretFile{Path: c.path, credential: name}
	}
	return SecretFile{Path: c.path}
}

// LocateSeal is like [LocateSecret] for the seal secret. If no unit names the credential "seal", it is in seal.cred
// beside the configuration, where nodectl node setup puts it.
func LocateSeal(cfg *Config, configPath string) SecretFile {
	f := LocateSecret(cfg.SealSource, configPath)
	if f.Path == "" && cfg.SealSource == "credential:seal" {
		return SecretFile{Path: filepath.Join(filepath.Dir(configPath), "seal.cred"), credential: "seal"}
	}
	return f
}

// InTPM reports whether the file is an encrypted credential.
func (f SecretFile) InTPM() bool { return f.credential != "" }

// Source returns a source that reads the file, and decrypts it if necessary. what names the secret in errors.
func (f SecretFile) Source(what string) secret.Source {
	return func(ctx context.Context) (*secret.Bytes, error) {
		if !f.InTPM() {
			source, err := secret.ParseSource("file:"+f.Path, what)
			if err != nil {
				return nil, err
			}
			return source(ctx)
		}
		encrypted, err := os.ReadFile(f.Path)
		if err != nil {
			return nil, err
		}
		plain, err := f.runSystemdCreds(ctx, encrypted, "decrypt")
		if err != nil {
			return nil, err
		}
		return secret.Take(plain), nil
	}
}

// ReadSeal returns the seal secret in the file. The caller must wipe it.
func (f SecretFile) ReadSeal(ctx context.Context) (*secret.Bytes, error) {
	return secret.ReadKey(ctx, f.Source("seal secret"), "seal secret")
}

// formatSeal returns the text in which a file holds a seal secret. The caller must wipe it.
func formatSeal(seal *secret.Bytes) (*secret.Bytes, error) {
	return secret.FormatPaperCopy(seal, "keycustodian: seal secret")
}

// EncryptSeal returns a new credential for f that holds seal, and is bound to the TPM alone.
func (f SecretFile) EncryptSeal(ctx context.Context, seal *secret.Bytes) ([]byte, error) {
	text, err := formatSeal(seal)
	if err != nil {
		return nil, err
	}
	defer text.Wipe()
	return f.encrypt(ctx, text, defaultBinding)
}

// encrypt returns a credential that holds value, after it has verified that this machine can decrypt it.
func (f SecretFile) encrypt(ctx context.Context, value *secret.Bytes, b binding) (content []byte, err error) {
	value.With(func(p []byte) { content, err = f.runSystemdCreds(ctx, p, b.encryptArgs()...) })
	if err != nil {
		return nil, err
	}
	decrypted, err := f.runSystemdCreds(ctx, content, "decrypt")
	secret.Wipe(decrypted)
	return content, err
}

// encodeLikeCurrent returns the content that the existing file must have to yield value. A credential retains its
// binding, which the administrator may have chosen, unless its format is unknown. The caller must wipe the result.
func (f SecretFile) encodeLikeCurrent(ctx context.Context, value *secret.Bytes) (content []byte, err error) {
	if !f.InTPM() {
		value.With(func(p []byte) { content = bytes.Clone(p) })
		return content, nil
	}
	current, err := os.ReadFile(f.Path)
	if err != nil {
		return nil, err
	}
	b, err := parseBinding(current)
	if err != nil { // the format of a newer systemd
		b = defaultBinding
	}
	return f.encrypt(ctx, value, b)
}

// ReplaceSeal durably replaces the seal secret in the existing file.
func (f SecretFile) ReplaceSeal(ctx context.Context, seal *secret.Bytes) error {
	text, err := formatSeal(seal)
	if err != nil {
		return err
	}
	defer text.Wipe()
	staged, err := f.Stage(ctx, text)
	if err != nil {
		return err
	}
	defer staged.Discard()
	return f.Commit(staged)
}

// Stage writes value to a temporary file, with the owner, mode and encryption of f, for [SecretFile.Commit]. A command
// thus finds out that f cannot be replaced before it changes the secret. The caller must defer Discard.
func (f SecretFile) Stage(ctx context.Context, value *secret.Bytes) (*atomicfile.File, error) {
	content, err := f.encodeLikeCurrent(ctx, value)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	// Without ReferencePath the group would lose its access, through which the node may read the file.
	staged, err := atomicfile.Create(f.Path, atomicfile.Options{Mode: 0o600, ReferencePath: f.Path})
	if err != nil {
		return nil, err
	}
	if _, err := staged.Write(content); err != nil {
		staged.Discard()
		return nil, err
	}
	return staged, nil
}

// Commit durably replaces f with the result of [SecretFile.Stage].
func (f SecretFile) Commit(staged *atomicfile.File) error {
	if err := staged.Commit(); err != nil {
		return err
	}
	target, err := atomicfile.Resolve(f.Path)
	if err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(target))
}

func (f SecretFile) runSystemdCreds(ctx context.Context, input []byte, args ...string) ([]byte, error) {
	var stderr strings.Builder
	c := exec.CommandContext(ctx, "systemd-creds", append(args, "--name="+f.credential, "-", "-")...)
	c.Stdin, c.Stderr = bytes.NewReader(input), &stderr
	out, err := c.Output()
	if err != nil {
		return nil, hints.Wrap("using the TPM requires systemd 250 or later and the TPM libraries "+
			"(Debian: tpm2-tools); to run without the TPM, pass --seal-source prompt to nodectl node setup",
			fmt.Errorf("%s: %w: %s", strings.Join(c.Args, " "), err, strings.TrimSpace(stderr.String())))
	}
	return out, nil
}
