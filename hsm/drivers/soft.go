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
)

// Weaknesses of software devices, for hsm.Token.Weakness.
const (
	weaknessSealOnDisk = "one disk is the DKEK: the seal secret lies beside the device file"
	weaknessInMemory   = "the device is gone with this process: it is in memory only"
)

// openSoft opens or creates a software device. hostSeal is the host's seal secret, or nil.
func openSoft(ctx context.Context, rest string, hostSeal *secret.Bytes, _ openMode) (hsm.Token, error) {
	path, values, options, err := parseSoft(rest)
	if err != nil {
		return hsm.Token{}, err
	}
	token, seal := hsm.Token{}, (*secret.Bytes)(nil)
	if token.PIN, err = optionalSource(values["pin-source"], "PIN"); err != nil {
		return hsm.Token{}, err
	}
	if token.SOPIN, err = optionalSource(values["so-pin-source"], "SO-PIN"); err != nil {
		return hsm.Token{}, err
	}

	// A device on disk uses the first of these seal secrets that applies: the URI's seal-source, an
	// existing seal file next to the device, the host's secret, or a new seal file.
	sealSource, usesHostSeal := values["seal-source"], false
	if _, inMemory := values["memory"]; inMemory {
		seal, token.Weakness = secret.Random(secret.KeySize), weaknessInMemory
	} else {
		options.Path = deviceFilePath(path)
		_, err := os.Stat(defaultSealPath(options.Path))
		usesHostSeal = sealSource == "" && hostSeal != nil && errors.Is(err, fs.ErrNotExist)
		if usesHostSeal {
			seal = hostSeal.Clone()
		} else {
			if sealSource == "" {
				token.Weakness = weaknessSealOnDisk
			}
			if seal, err = loadOrCreateSeal(ctx, options.Path, sealSource); err != nil {
				return hsm.Token{}, err
			}
		}
	}
	defer seal.Wipe()

	pins, err := installDerivedPINs(&token, seal)
	if err != nil {
		return hsm.Token{}, err
	}
	token.PINDerived = pins.pin != nil
	if options.Path == "" {
		token.Device = soft.NewMemory(options)
		return token, nil
	}

	options.Seal = seal
	device, err := soft.Open(options)
	if err != nil {
		return hsm.Token{}, err // avoid a Token that holds a nil *soft.Device
	}
	token.Device = device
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
	path = deviceFilePath(path)
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return ""
	}
	return path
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

// loadOrCreateSeal reads the seal secret from sealSource or, if that is empty, from the file next to
// the device at path. It creates a missing seal file only if the device does not exist either.
func loadOrCreateSeal(ctx context.Context, path, sealSource string) (*secret.Bytes, error) {
	const what = "seal secret"
	if sealSource != "" {
		source, err := optionalSource(sealSource, what)
		if err != nil {
			return nil, err
		}
		return secret.ReadKey(ctx, source, what)
	}

	sealPath := defaultSealPath(path)
	_, err := os.Stat(sealPath)
	if errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Stat(path); err == nil {
			return nil, fmt.Errorf("%w: %s is there but its seal secret %s is not: put that file back or name the secret by seal-source; "+
				"if it is lost, delete the device file and replace this device, its keys come back from the cluster",
				hsm.ErrNoSecret, path, sealPath)
		}
		err = createSealFile(sealPath)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", what, err)
	}
	source, err := secret.ParseSource("file:"+sealPath, what)
	if err != nil {
		return nil, err
	}
	return secret.ReadKey(ctx, source, what)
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
	if text, found := values["slots"]; found {
		if options.Slots, err = strconv.Atoi(text); err != nil || options.Slots < 1 || options.Slots > soft.MaxSlots {
			err = fmt.Errorf("slots wants a number from 1 to %d", soft.MaxSlots)
		}
	}
	if err != nil {
		return "", nil, options, err
	}
	switch value, inMemory := values["memory"]; {
	case !inMemory && path == "":
		err = errors.New("a path is needed, as in soft:/var/lib/keycustodian/device")
	case inMemory && cmp.Or(path, value, values["seal-source"]) != "":
		err = errors.New("a device in memory has no path, no seal-source and no value: soft:?memory")
	}
	return path, values, options, err
}
