package drivers

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// Warnings that a software device protects its keys less well than it could, for hsm.Token.Weakness.
const (
	weaknessSealOnDisk = phrase.SealBesideDevice
	weaknessInMemory   = "the device is gone with this process: it is in memory only"
)

// openSoft opens or creates a software device. rest is the URI without its scheme.
//
// A seal secret encrypts the device on disk, and any PIN for which the URI specifies no source is
// derived from that secret. hostSeal is the host program's own seal secret, or nil.
func openSoft(ctx context.Context, rest string, hostSeal *secret.Bytes, _ openMode) (hsm.Token, error) {
	path, values, options, err := parseSoft(rest)
	if err != nil {
		return hsm.Token{}, err
	}
	token, err := newTokenWithPINs(values)
	if err != nil {
		return hsm.Token{}, err
	}
	_, inMemory := values["memory"]
	if !inMemory {
		options.Path = deviceFilePath(path)
	}

	// A device on disk uses the first of these seal secrets that applies: the URI's seal-source, an
	// existing seal file next to the device, the host's secret, or a new seal file.
	var seal *secret.Bytes
	sealSource, usesHostSeal := values["seal-source"], false
	switch {
	case inMemory:
		seal, token.Weakness = secret.Random(secret.KeySize), weaknessInMemory
	case sealSource != "":
		seal, err = readSealSource(ctx, sealSource)
	case hostSeal != nil && isMissing(defaultSealPath(options.Path)):
		seal, usesHostSeal = hostSeal.Clone(), true
	default:
		token.Weakness = weaknessSealOnDisk
		seal, err = loadOrCreateSeal(ctx, options.Path)
	}
	if err != nil {
		return hsm.Token{}, err
	}
	defer seal.Wipe()

	pins, err := installDerivedPINs(&token, seal)
	if err != nil {
		return hsm.Token{}, err
	}
	token.PINDerived = pins.pin != nil // pins.pin is nil if the URI specifies a pin-source
	if inMemory {
		token.Device = soft.NewMemory(options)
		return token, nil
	}

	options.Seal = seal
	device, err := soft.Open(options)
	if err != nil {
		return hsm.Token{}, err // avoid a Token that holds a nil *soft.Device
	}
	token.Device = device

	// The host calls Reseal when it replaces its seal secret. A device that uses that secret is
	// re-encrypted. A seal-source may refer to the host's own secret, and the device could then not be opened
	// after the replacement. For such a device, Reseal changes nothing, and fails if the two secrets are equal.
	switch {
	case sealSource != "":
		token.Reseal = func(_ context.Context, current, _ *secret.Bytes) error {
			return checkSealDiffers(device, current)
		}
	case usesHostSeal:
		token.Reseal = func(ctx context.Context, current, next *secret.Bytes) error {
			return pins.reseal(ctx, device, current, next)
		}
	}
	return token, nil
}

// checkSoft returns the parameters of a software device's URI if it is well formed.
func checkSoft(rest string) (map[string]string, error) {
	_, values, _, err := parseSoft(rest)
	return values, err
}

// Absent returns the path of the software device file that uri refers to if that file does not exist,
// which means that [Open] would create it. In every other case it returns "".
func Absent(uri string) string {
	path, err := url.PathUnescape(devicekind.EscapedPath(uri))
	if path == "" || err != nil {
		return ""
	}
	if path = deviceFilePath(path); !isMissing(path) {
		return ""
	}
	return path
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// deviceFilePath returns path, with "device" appended if path is a directory or ends in a slash.
func deviceFilePath(path string) string {
	info, err := os.Stat(path)
	if strings.HasSuffix(path, "/") || (err == nil && info.IsDir()) {
		return filepath.Join(path, "device")
	}
	return path
}

// defaultSealPath returns the path of the seal secret for a device without a seal source.
func defaultSealPath(path string) string { return path + ".seal" }

// sealDescription names the seal secret in prompts and errors.
const sealDescription = "seal secret"

// readSealSource reads the seal secret from the source that a URI's seal-source specifies.
func readSealSource(ctx context.Context, sealSource string) (*secret.Bytes, error) {
	source, err := optionalSource(sealSource, sealDescription)
	if err != nil {
		return nil, err
	}
	return secret.ReadKey(ctx, source, sealDescription)
}

// loadOrCreateSeal reads the seal secret from the file next to the device at path. It creates a
// missing seal file only if the device does not exist either.
func loadOrCreateSeal(ctx context.Context, path string) (*secret.Bytes, error) {
	sealPath := defaultSealPath(path)
	_, err := os.Stat(sealPath)
	if errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Stat(path); err == nil {
			return nil, fmt.Errorf("%w: device file %s exists, but its seal secret %s does not: "+
				"restore that file or specify seal-source in the device URI; "+
				"if the secret is lost, delete the device file and replace this device (the cluster restores its keys)",
				hsm.ErrNoSecret, path, sealPath)
		}
		err = createSealFile(sealPath)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", sealDescription, err)
	}
	source, err := secret.ParseSource("file:"+sealPath, sealDescription)
	if err != nil {
		return nil, err
	}
	return secret.ReadKey(ctx, source, sealDescription)
}

// createSealFile atomically writes a new random seal secret to path. It uses a hard link instead of a
// rename, so that it cannot overwrite a secret that another process created in the meantime.
func createSealFile(path string) error {
	seal := secret.Random(secret.KeySize)
	defer seal.Wipe()
	text := make([]byte, 2*secret.KeySize+1)
	defer secret.Wipe(text)
	seal.With(func(p []byte) { hex.Encode(text, p) })
	text[len(text)-1] = '\n'

	file, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.new") // mode 0600
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(text)
	if err == nil {
		err = file.Sync()
	}
	if err = errors.Join(err, file.Close()); err != nil {
		return err
	}

	if err := os.Link(file.Name(), path); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// optionalSource parses a source specification, or returns nil if spec is empty. what names the secret
// in messages. The source's read errors wrap hsm.ErrNoSecret, unless the context is done.
func optionalSource(spec, what string) (secret.Source, error) {
	if spec == "" {
		return nil, nil
	}
	source, err := secret.ParseSource(spec, what)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context) (*secret.Bytes, error) {
		fetched, err := source(ctx)
		if err != nil && ctx.Err() == nil {
			err = fmt.Errorf("%w: %w", hsm.ErrNoSecret, err)
		}
		return fetched, err
	}, nil
}

// parseSoft parses the part of a URI after "soft:".
func parseSoft(rest string) (path string, values map[string]string, options soft.Options, err error) {
	path, values, err = parsePathAndQuery(rest, "memory", "pin-source", "seal-source", "slots", "so-pin-source")
	if err != nil {
		return "", nil, options, err
	}
	if text, found := values["slots"]; found {
		if options.Slots, err = strconv.Atoi(text); err != nil || options.Slots < 1 || options.Slots > soft.MaxSlots {
			return "", nil, options, fmt.Errorf("parameter slots must be a number from 1 to %d", soft.MaxSlots)
		}
	}
	switch value, inMemory := values["memory"]; {
	case !inMemory && path == "":
		err = errors.New("a software device requires a path, as in soft:/var/lib/keycustodian/device")
	case inMemory && cmp.Or(path, value, values["seal-source"]) != "":
		err = errors.New(
			"parameter memory cannot have a value; it also cannot be combined with a path or seal-source: " +
				"use soft:?memory")
	}
	return path, values, options, err
}
