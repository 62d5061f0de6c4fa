package cli

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
)

// MaxKeyFile is the maximum size of a key file, in bytes.
const MaxKeyFile = callerkey.MaxSize

// worldPermissions are the permission bits that apply to all users.
const worldPermissions fs.FileMode = 0o007

// readPrivateKeyFile is like readKeyFile, but rejects a public key.
func readPrivateKeyFile(ctx context.Context, path string) ([]byte, error) {
	content, err := readKeyFile(ctx, path)
	if err != nil || !callerkey.IsPublic(content) {
		return content, err
	}
	hint := "specify the private key file, which usually has the same name without .pub"
	if base, found := strings.CutSuffix(filepath.Base(path), personfile.Extension); found {
		hint = "a .person file has only public keys: specify the escrow key, " + base + personfile.EscrowKeyExtension
	}
	return nil, WithHint(hint, fmt.Errorf("%s: expected a private key, but found a PUBLIC KEY", path))
}

// readKeyFile reads a public or private key file. It rejects a private key that all users can access, unless the key
// is recognisably encrypted with a passphrase.
func readKeyFile(ctx context.Context, path string) ([]byte, error) {
	return userfile.Read(ctx, path, func(file *os.File) ([]byte, error) {
		content, err := usage.ReadLimited(file, path, MaxKeyFile, "check the path: the file is too large to be a key")
		if err != nil || callerkey.IsPublic(content) {
			return content, err
		}
		info, err := file.Stat()
		if err != nil {
			secret.Wipe(content)
			return nil, err
		}
		worldAccessible := info.Mode().Perm()&worldPermissions != 0
		if worldAccessible && !callerkey.IsVisiblyEncrypted(content) {
			secret.Wipe(content)
			return nil, WithHint("run chmod 600 on the file. If that has no effect, "+privateMountHint+
				". Also replace the key if others may have read it",
				fmt.Errorf("%s is accessible to all users, which is not allowed for a private key", path))
		}
		return content, nil
	})
}

// ReadSecretKey returns the text of the file that --identity specifies. The path "-" means stdin. If the file is
// encrypted with age, ReadSecretKey obtains the passphrase and decrypts it. The result must be wiped after use.
func (a *App) ReadSecretKey(ctx context.Context, path string) (content []byte, err error) {
	if path == "-" {
		path = "stdin"
		if a.IsInteractive() {
			a.Infof("type the escrow key, beginning with AGE-SECRET-KEY-1, and then press Enter and Ctrl-D")
		}
		content, err = a.ReadInput(ctx, "-", MaxKeyFile, "check the input: it is too large to be a key")
	} else {
		content, err = readPrivateKeyFile(ctx, path)
		err = SecretFileError("--identity", err, secret.RedactKeyPath)
	}
	if err != nil {
		return nil, err
	}
	const noHint = ""
	return unlockKeyFile(a, ctx, path, noHint, content, callerkey.DecryptIfNeeded)
}

// unlockKeyFile decodes a key file that may be encrypted. If it is, decode calls its argument to obtain the passphrases
// to try: the user's passphrase, followed by variants that differ in white space (see [secret.Alternatives]). Progress
// is shown from then on, because the key derivation is deliberately slow.
//
// If the command shares a passphrase (see [App.SharePassphrase]), that one is tried before the user is prompted.
//
// content is wiped. Errors are prefixed with path. hint, which may be empty, is the hint for a file that contains no
// valid key.
func unlockKeyFile[T any](
	a *App, ctx context.Context, path, hint string, content []byte,
	decode func(content []byte, passphrases func() ([]string, error)) (T, error),
) (T, error) {
	defer secret.Wipe(content)
	stopProgress := func() {}
	defer func() { stopProgress() }()
	passphrases := a.keys.storedPassphrases()
	isReused := passphrases != nil
	obtainPassphrases := func() ([]string, error) {
		if passphrases == nil {
			source, err := a.PassphraseSource(promptOnce)
			if err != nil {
				return nil, err
			}
			if passphrases, err = callerkey.FetchPassphrases(ctx, source); err != nil {
				return nil, WithHint("pass --passphrase-file, or run the command on a terminal to be prompted", err)
			}
		}
		stopProgress = a.StartProgress("unlocking the key file")
		return passphrases, nil
	}
	key, err := decode(bytes.Clone(content), obtainPassphrases) // decode may wipe its argument
	if isReused && errors.Is(err, callerkey.ErrPassphrase) {
		stopProgress()
		stopProgress, passphrases = func() {}, nil
		a.Infof("the passphrase of the previous key file does not unlock %s", path)
		key, err = decode(bytes.Clone(content), obtainPassphrases)
	}
	if err == nil {
		a.keys.storePassphrases(passphrases)
		return key, nil
	}
	if errors.Is(err, callerkey.ErrPassphrase) {
		hint = "check the passphrase; if it was set from a file, pass that file with --passphrase-file"
	}
	err = fmt.Errorf("%s: %w", path, err)
	if hint == "" || hints.Has(err) {
		return key, err
	}
	return key, WithHint(hint, err)
}

var errPassphrasesDiffer = errors.New("the two passphrases differ")

// These are the values of the confirm argument of [App.PassphraseSource].
const (
	promptOnce  = false
	promptTwice = true
)

// PassphraseSource returns the source of a key file's passphrase: the passphrase file if the user specified one, and
// otherwise a prompt. If confirm is true, a passphrase that is typed must be typed twice.
func (a *App) PassphraseSource(confirm bool) (secret.Source, error) {
	if path := a.FlagOrEnv(a.PassphraseFile, "NODECTL_PASSPHRASE_FILE", ""); path != "" {
		// A user may have passed the passphrase itself instead of a path, so errors redact a value that does not look
		// like a path. The second argument of ParseSource appears in those errors, and then explains the mistake.
		if secret.RedactPath(path) != path {
			return secret.ParseSource("file:"+path,
				"--passphrase-file or NODECTL_PASSPHRASE_FILE must be the path of a file")
		}
		return secret.ParseSource("file:"+path, "passphrase")
	}
	return a.passphrasePrompt(confirm)
}

// passphrasePrompt is like [App.PassphraseSource], but ignores the passphrase file.
func (a *App) passphrasePrompt(confirm bool) (secret.Source, error) {
	if a.NoPrompt {
		return nil, errors.New("a passphrase is required, but prompting is disabled")
	}
	prompt, err := secret.ParseSource("prompt", "passphrase")
	if err != nil || !confirm {
		return prompt, err
	}
	promptAgain, err := secret.ParseSource("prompt", "passphrase again")
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context) (*secret.Bytes, error) {
		first, err := prompt(ctx)
		if err != nil {
			return nil, err
		}
		second, err := promptAgain(ctx)
		if err != nil {
			first.Wipe()
			return nil, err
		}
		defer second.Wipe()
		if !first.Equal(second) {
			first.Wipe()
			return nil, errPassphrasesDiffer
		}
		return first, nil
	}, nil
}

// NewKeyPassphrase is the [secret.Source] of the passphrase for a new key file. It returns the passphrase that the
// command shares (see [App.SharePassphrase]). If there is none yet, it obtains one, which must be typed twice.
func (a *App) NewKeyPassphrase(ctx context.Context) (*secret.Bytes, error) {
	passphrases := a.keys.storedPassphrases()
	if passphrases == nil {
		source, err := a.PassphraseSource(promptTwice)
		if err != nil {
			return nil, err
		}
		if passphrases, err = callerkey.FetchPassphrases(ctx, source); err != nil {
			return nil, err
		}
		a.keys.storePassphrases(passphrases)
	}
	return secret.Take([]byte(passphrases[0])), nil
}

// GenerateKey generates an Ed25519 key and returns the contents of its private and public key files. The public file
// records name in a comment. If passphrase is not nil, the private file is encrypted.
func GenerateKey(
	ctx context.Context, name string, passphrase secret.Source,
) (private, public []byte, fingerprint client.Fingerprint, err error) {
	pub, priv, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, nil, fingerprint, err
	}
	defer secret.Wipe(priv)
	der, err := x509.MarshalPKCS8PrivateKey(priv)
	if err != nil {
		return nil, nil, fingerprint, err
	}
	defer secret.Wipe(der)
	private = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	if passphrase != nil {
		plain := private
		defer secret.Wipe(plain)
		if private, err = EncryptKey(ctx, plain, passphrase); err != nil {
			return nil, nil, fingerprint, err
		}
	}
	if fingerprint, err = client.KeyFingerprint(pub); err != nil {
		return nil, nil, fingerprint, err
	}
	spki, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return nil, nil, fingerprint, err
	}
	public = append([]byte("# "+name+"\n"), pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: spki})...)
	return private, public, fingerprint, nil
}

// EncryptKey encrypts a key file with a passphrase, in age's armoured scrypt format.
func EncryptKey(ctx context.Context, plain []byte, passphrase secret.Source) ([]byte, error) {
	passphrases, err := callerkey.FetchPassphrases(ctx, passphrase)
	if errors.Is(err, errPassphrasesDiffer) {
		return nil, WithHint("run the command again, and type the same passphrase twice", err)
	} else if err != nil {
		return nil, WithHint("pass --passphrase-file, or run the command on a terminal to be prompted", err)
	}
	// passphrases[0] is the user's passphrase. The rest are variants that are only tried for decryption.
	if secret.IsBlank([]byte(passphrases[0])) {
		return nil, WithHint("write a passphrase to the file, or omit --passphrase-file",
			errors.New("the passphrase is empty, or contains only white space or a byte-order mark"))
	}
	if !secret.IsUTF8([]byte(passphrases[0])) {
		return nil, WithHint("save the passphrase's file as UTF-8", errors.New("the passphrase must be UTF-8 text"))
	}
	recipient, err := age.NewScryptRecipient(passphrases[0])
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	armoured := armor.NewWriter(&out)
	w, err := age.Encrypt(armoured, recipient)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(plain); err != nil {
		return nil, err
	}
	encryptErr := w.Close()
	armourErr := armoured.Close()
	if err := errors.Join(encryptErr, armourErr); err != nil {
		return nil, err
	}
	return out.Bytes(), nil
}

// ReadPublicKey reads a file that contains one public key. The path "-" means stdin. It returns the owner's name, if
// the file records one, and the key as a SubjectPublicKeyInfo. hint is added to errors about the file's content.
func (a *App) ReadPublicKey(ctx context.Context, path, hint string) (name string, spki []byte, err error) {
	content, err := a.ReadInput(ctx, path, MaxKeyFile, hint)
	if err != nil {
		return "", nil, err
	}
	name, spki, err = callerkey.ParsePublic(content)
	if err != nil {
		return "", nil, WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return name, spki, nil
}

// ReadPeerKey reads the public key of the other party to a key agreement. Unlike [App.ReadPublicKey], it accepts every
// curve that a key in the cluster can have.
func (a *App) ReadPeerKey(ctx context.Context, path, hint string) (spki []byte, err error) {
	content, err := a.ReadInput(ctx, path, MaxKeyFile, hint)
	if err != nil {
		return nil, err
	}
	if _, spki, err = callerkey.ParseAnyPublic(content); err != nil {
		return nil, WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return spki, nil
}

// PublicKeyHint is the hint for a file that is not the public key of an operator or client.
const PublicKeyHint = "specify the .pub file from nodectl client new, or the .person file from nodectl person new"

// privateMountHint is the advice for a file system without owners and permissions, such as FAT on a USB stick.
const privateMountHint = "mount the file system with -o umask=077"

// WritePrivate is like [WriteNew] with mode 0600. If all users can access the file even so, as on a FAT file system, it
// removes the file and returns an error, unless the content is encrypted with a passphrase.
func WritePrivate(path string, content []byte) error {
	if err := WriteNew(path, content, 0o600); err != nil || callerkey.IsVisiblyEncrypted(content) {
		return err
	}
	info, err := os.Stat(path)
	if err == nil && info.Mode().IsRegular() && info.Mode().Perm()&worldPermissions != 0 {
		exposedErr := fmt.Errorf("removed %s because its file system made it accessible to all users", path)
		removeErr := os.Remove(path)
		return errors.Join(WithHint(privateMountHint+", and run the command again", exposedErr), removeErr)
	}
	return err
}

// WriteNew is like [secret.WriteNewFile], but adds a hint if the file already exists.
func WriteNew(path string, content []byte, mode os.FileMode) error {
	err := secret.WriteNewFile(path, content, mode)
	if errors.Is(err, fs.ErrExist) {
		return WithHint("choose another file name: overwriting the file could destroy a key",
			fmt.Errorf("%s already exists", path))
	}
	return err
}

// IsMissingOrEmpty reports whether path does not exist or is an empty regular file. A process that is killed during
// [WriteNew] can leave such a file behind.
func IsMissingOrEmpty(path string) bool {
	info, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist) || (err == nil && info.Mode().IsRegular() && info.Size() == 0)
}

// RemoveIfEmpty removes the file at path if it is empty.
func RemoveIfEmpty(path string) {
	if IsMissingOrEmpty(path) {
		os.Remove(path)
	}
}

// ParseSPKI parses a public key from a DER-encoded SubjectPublicKeyInfo.
func ParseSPKI(spki []byte) (crypto.PublicKey, error) {
	public, err := keytype.ParsePublic(spki)
	if err != nil {
		return nil, fmt.Errorf("invalid public key: %w", err)
	}
	return public, nil
}
