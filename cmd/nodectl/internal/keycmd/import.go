package keycmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/keyread"
	"github.com/keycustodian/keycustodian/node/operator/keyidentity"
)

// "nodectl key import" accepts two kinds of file. A wrapped key is already encrypted under the cluster's DKEK
// (device key encryption key), and is sent to a node directly. An unwrapped key requires a ceremony: see
// privateImport. A bare blob is a wrapped key without the description that sc-hsm-tool stores with it.
//
// --older marks a wrapped key that already existed when the exporting cluster replaced its DKEK in a rekey. Anybody
// who has the former DKEK and an old backup can still decrypt such a key. The file does not record this, so the user
// has to specify it.

func keyImport(a *cli.App) *cobra.Command {
	request := api.KeyImportRequest{}
	var private privateImport
	var settings keySettings
	var trustType bool
	c := &cobra.Command{
		Use: "import NAME FILE...", Short: "import a key that was generated elsewhere",
		Long: `Imports a key, and returns once the cluster has verified and committed it. The command
requires an operator's key. Afterwards, delete the file and remove the key from the
system that it came from.

FILE is a private key in PEM or DER (PKCS #8, PKCS #1 or SEC 1, encrypted or not),
PKCS #12 or OpenSSH format, or - for stdin. Certificates in the file are stored with
the key. With --type, FILE can be an AES or HMAC key. If that file is text, --encoding
must specify whether to decode it, or to use the text itself as the key.
FILE can also be the JSON from Vault's transit/export, whose version numbers are
retained. A file from export/hmac-key requires --type, since it does not show the type.

Several files become versions of one key, oldest first. If NAME already exists, set
--version to the version number of the first file. The existing versions must also
have been imported: an import cannot replace a key that the cluster generated.

nodectl encrypts the key for one node, which wraps it under the DKEK in a ceremony. The
ceremony requires approvals under dual control, if NAME has an approval rule, or if the
node has no software device, in which case its host must reconstruct the DKEK. Select
that node with --node, or confirm the one that the cluster proposes.

FILE can also be a key that is already wrapped under the cluster's DKEK: either the
output of sc-hsm-tool --wrap-key, or a bare wrapped key. It requires approvals only as
a version of an existing key, under dual control or if NAME has an approval rule.

A wrapped key requires --type unless its file records the curve or size. A device that
detects a different type rejects it. A software device can distinguish aes-192 from
aes-256, but a card cannot. A node with a card therefore rejects such a key and refers
you to a node with a software device. If there are only cards, --type is trusted. If that
other node is unavailable, pass --trust-type. A key with the wrong type cannot be
restored into a software device.

A key can be imported only once, and not after the cluster has destroyed it. nodectl
key show marks it as "imported", because copies of it may exist and be used elsewhere.`,
		Example: `  nodectl key import ca/root root.key
  nodectl key import android/release release.p12 --usage sign,verify
  nodectl key import db/2019 old.bin new.bin --type aes-256 --usage encrypt,decrypt --copies 2
  nodectl key import tokens newest.key --version 3`,
		Args: cobra.MinimumNArgs(2),
		RunE: func(c *cobra.Command, args []string) (err error) {
			ctx, cancel := a.Context(c)
			defer cancel()
			defer private.wipe()
			request.Name = args[0]
			if err := validateImport(a, request, len(args)-1, settings, trustType); err != nil {
				return err
			}
			if err := validateEncoding(private.encoding, hsm.KeyType(request.Type)); err != nil {
				return err
			}
			if request.KeySettings, err = settings.parse(); err != nil {
				return err
			}
			if err := private.ceremony.Validate(); err != nil {
				return err
			}

			wrapped, err := readKeys(ctx, a, args[1:], request, trustType, &private)
			if err != nil {
				return err
			}
			if wrapped != nil {
				private.configureApproval(a)
			}
			if request.Older && wrapped == nil {
				return usage.Errorf("--older applies only to a key that is wrapped under the DKEK")
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) (err error) {
				if request.Clients, err = resolveFingerprints(ctx, s, settings.clients,
					rejectLoginClient, warnIfTokenClient); err != nil {
					return err
				}
				warnIfSingleClient(a, request.Name, request.Clients)
				if wrapped == nil {
					return private.run(ctx, s, request, showKey)
				}
				return importWrappedKeys(ctx, s, request, args[1:], wrapped)
			})
		},
	}
	c.Flags().StringVar(&request.Type, "type", "", "`TYPE` of the key, if the file does not specify it")
	c.Flags().StringVar(&private.encoding, "encoding", "", "`ENCODING` of an AES or HMAC key: raw, hex, base64 or text")
	cli.RejectEmpty(c, "encoding")
	c.Flags().BoolVar(&trustType, "trust-type", false, "trust --type, even if another node's device could verify it")
	c.Flags().BoolVar(&request.Older, "older", false,
		"record that the wrapped key predates its source cluster's DKEK, so that key list --older shows it")
	c.Flags().Uint32Var(&request.Version, "version", 1, "version `NUMBER` to assign to the first file")
	private.register(c, a)
	settings.register(c)
	a.RegisterEscrowFlags(c)
	return a.WithApprovalProgress(c)
}

func validateImport(
	a *cli.App, request api.KeyImportRequest, numFiles int, settings keySettings, trustType bool,
) error {
	if err := CheckKeyName(request.Name); err != nil {
		return err
	}
	switch {
	case request.Version == 0 || int(request.Version)+numFiles >= math.MaxInt32:
		return usage.Errorf("--version must be between 1 and %d", math.MaxInt32-numFiles-1)
	case request.Version > 1 && settings.anySet():
		return usage.Errorf("--usage, --label, --client, --copies and --legacy cannot be used with --version " +
			"above 1: a new version inherits the key's settings")
	case a.RequestID != "" && numFiles > 1:
		return usage.Errorf("--request-id requires a single file: pass only the file whose outcome was unknown")
	case trustType && request.Type == "":
		return usage.Errorf("--trust-type requires --type")
	case request.Type == "":
		return nil
	}
	if _, err := hsm.ParseKeyType(request.Type); err != nil {
		return &usage.Error{Cause: err}
	}
	return nil
}

func validateEncoding(encoding string, keyType hsm.KeyType) error {
	switch {
	case encoding == "":
	case !slices.Contains(keyread.Encodings, keyread.Encoding(encoding)):
		return usage.Errorf("--encoding must be raw, hex, base64 or text")
	case !keyType.Symmetric():
		return usage.Errorf("--encoding requires the --type of an AES or HMAC key")
	}
	return nil
}

const existsHint = "inspect the existing key with nodectl key show; to add a version to a key, pass --version"

// unsupportedHint is the hint for a key whose type, size or curve is not supported.
const unsupportedHint = "keep using this key outside the cluster, or create one of a supported type " +
	"(see nodectl key create --help)"

// readKeys reads and describes all files, so that a bad one is detected before anything is sent. It returns the
// contents of wrapped key files, and adds unwrapped keys to private. Mixing the two kinds is an error.
func readKeys(
	ctx context.Context, a *cli.App, paths []string, request api.KeyImportRequest, trustType bool,
	private *privateImport,
) (wrapped [][]byte, err error) {
	for i, path := range paths {
		content, err := a.ReadInput(ctx, path, keyread.MaxFile,
			"the file is too large to be a key; nodectl key import --help lists the formats")
		if err != nil {
			return nil, cli.SecretFileError(fmt.Sprintf("FILE %d", i+1), err, secret.RedactKeyPath)
		}
		if _, err := keyfile.Read(content); err == nil {
			if content, err = inspectWrapped(a, path, content, request.Type, trustType); err != nil {
				return nil, err
			}
			wrapped = append(wrapped, content)
			continue
		}

		hasVersionNumbers, err := private.addFile(ctx, a, path, content, request.Type, request.Version+uint32(i))
		if err != nil && looksWrapped(content) {
			// Report why the file is not a valid wrapped key, which is the more useful error.
			_, err = inspectWrapped(a, path, content, request.Type, trustType)
		}
		// addFile parses in another goroutine, which may still be reading content after a cancellation.
		if ctx.Err() == nil {
			secret.Wipe(content)
		}
		if err != nil {
			return nil, err
		}
		if hasVersionNumbers && (len(paths) > 1 || request.Version != 1) { // an export from Vault
			return nil, usage.Errorf(
				"%s has its own version numbers, so it must be imported alone and without --version", path)
		}
	}

	switch {
	case wrapped != nil && private.versions != nil:
		return nil, usage.Errorf(
			"cannot import wrapped and unwrapped key files together: import them separately, using --version")
	case wrapped != nil && private.node != "":
		return nil, usage.Errorf("--node does not apply to a wrapped key; " +
			"use --addr to select the node that unwraps it")
	case wrapped == nil && a.RequestID != "":
		return nil, usage.Errorf(
			"--request-id applies only to wrapped keys: to resume the import, run the command again without it")
	}
	return wrapped, nil
}

// inspectWrapped validates a wrapped key file against typeFlag, the value of --type, and prints a description of
// it. It returns the content to send, which has passed through [embedKeyType] if trustType is set.
func inspectWrapped(a *cli.App, path string, content []byte, typeFlag string, trustType bool) ([]byte, error) {
	if path == "-" {
		return nil, usage.Errorf("a wrapped key must be read from a file, not from stdin")
	}
	key, err := keyfile.Read(content)
	if errors.Is(err, keyfile.ErrUnsupported) {
		return nil, cli.WithHint(unsupportedHint, fmt.Errorf("%s: %w", path, err))
	}
	if err != nil {
		return nil, cli.WithHint("specify a file written by sc-hsm-tool --wrap-key", fmt.Errorf("%s: %w", path, err))
	}

	// Some files record only the size of an EC key, which several curves share. key.CurveAssumed is then set, and
	// key.Type is the NIST curve. In that case, MayHold lets --type select any curve of the same size.
	keyType := string(key.Type) // empty if the file does not determine the type
	switch {
	case (keyType == "" || key.CurveAssumed) && typeFlag == "":
		return nil, cli.WithHint("specify the key type with --type",
			usage.Errorf("cannot determine the exact type of the %s key in %s", key.Family, path))
	case keyType == "" || key.MayHold(hsm.KeyType(typeFlag)):
		keyType = typeFlag
	case typeFlag != "" && typeFlag != keyType:
		return nil, usage.Errorf("%s holds a key of type %s, not %s: correct or omit --type",
			path, keyType, typeFlag)
	}

	desc := keyType
	if key.Label != "" {
		desc += fmt.Sprintf(", label %q", key.Label)
	}
	a.Infof("%s: a key of type %s, wrapped under a DKEK with check value %X", path, desc, key.KCV[:])
	if trustType {
		if content, err = embedKeyType(content, hsm.KeyType(typeFlag)); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}
	return content, nil
}

// importWrappedKeys imports files as consecutive versions of a key, starting at request.Version. It stops at the
// first failure.
func importWrappedKeys(
	ctx context.Context, s *cli.Session, request api.KeyImportRequest, paths []string, files [][]byte,
) error {
	var key api.Key
	for i, path := range paths {
		request.File = files[i]
		if err := s.Call(ctx, api.KeyImport, request, &key); err != nil {
			if i > 0 {
				s.App.Infof("the versions up to %s@%d are imported; import the remaining files with --version %d, "+
					"and without --usage, --label, --client, --copies or --legacy",
					request.Name, request.Version-1, request.Version)
			}
			return withImportHint(request, fmt.Errorf("%s: %w", path, err))
		}
		warnIfMetadataDropped(ctx, s, path, request, key)
		// Later versions inherit the key's settings, so their requests omit them.
		request = api.KeyImportRequest{Name: request.Name, Version: request.Version + 1,
			Type: request.Type, Older: request.Older}
	}
	return showKey(s.App, key)
}

// warnIfMetadataDropped warns about metadata in an imported file that the cluster did not store: the PKCS #11 ID
// and label, the certificate, and the attestation or card verifiable (CV) certificate.
func warnIfMetadataDropped(
	ctx context.Context, s *cli.Session, path string, request api.KeyImportRequest, key api.Key,
) {
	file, _ := keyfile.Read(request.File) // inspectWrapped has already validated the file
	a := s.App
	// identity holds the file's PKCS #11 ID and label, and is nil if neither needs storing. Warnings reports those
	// that the imported key is missing.
	identity := keylabel.IdentityAttributes(key.Name, file.ID, file.Label)
	if request.Version <= 1 {
		for _, text := range keyidentity.Warnings(ctx, s.KeyList, key, identity) {
			a.Infof("warning: %s", text)
		}
	} else if identity != nil {
		a.Infof("warning: the PKCS #11 ID and label in %s are not stored: only version 1 of a key retains them; "+
			"check any program that looks up the key by that ID or label", path)
	}

	for _, v := range key.Versions {
		if v.Number == request.Version && file.Certificate != nil && v.Certificate == nil {
			a.Infof("warning: the certificate in %s is not stored; add it with nodectl key certificate set", path)
		} else if v.Number == request.Version && file.HasCV && !v.HasAttestation {
			a.Infof("warning: the attestation or CV certificate in %s is not stored: keep the file if you need it",
				path)
		}
	}
}

// embedKeyType converts the bare blob of an AES key to a key file that declares keyType, because a node trusts a
// type that the file declares. It returns any other file unchanged.
func embedKeyType(file []byte, keyType hsm.KeyType) ([]byte, error) {
	key, err := keyfile.Read(file)
	if err != nil || key.Type != "" || keyType.Family() != hsm.FamilyAES {
		return file, err
	}
	return keyfile.Write(keyfile.Key{Blob: key.Blob, Type: keyType}, nil)
}

// withImportHint adds a hint to the error from the import of a wrapped key.
func withImportHint(request api.KeyImportRequest, err error) error {
	var apiErr *api.Error
	// Replace the usual advice to create a DKEK: a new DKEK could not unwrap the key.
	if errors.As(err, &apiErr) && causes.FromError(apiErr) == api.CauseDKEKNotCreated {
		return &api.Error{Code: apiErr.Code, Message: "the cluster has no DKEK yet",
			Hint: "first import the DKEK under which the key is wrapped: nodectl cluster setup --at NODE"}
	}

	file, readErr := keyfile.Read(request.File)
	if readErr == nil && file.Type.Legacy() {
		err = hints.WrapIfCode(api.CodeNotAllowed,
			legacyHint(string(file.Type), "; you must also use an operator's key"), err)
	}
	// A hint that err already has, such as the one above, takes precedence over the general hints below.
	if hints.Has(err) {
		return err
	}
	err = hints.WrapIfCode(api.CodeNotAllowed, "use an operator's key: --key FILE", err)
	err = hints.WrapIfCode(api.CodeConflict,
		"wrap the key in a device that has the cluster's DKEK; nodectl dkek status shows that DKEK's check value", err)
	return hints.WrapIfCode(api.CodeExists, existsHint, err)
}

// looksWrapped reports whether content, which could not be parsed as a key, resembles a wrapped key.
func looksWrapped(content []byte) bool {
	_, fileErr := keyblob.ParseFile(content)
	_, headerErr := keyblob.ParseHeader(content)
	// A single byte marks the blob of a PKCS #11 token or a YubiHSM, so a raw AES key could match by chance.
	const maxAESKeySize = 32
	hasMarker := keyblob.IsTokenBlob(content) || keyblob.IsYubiHSMBlob(content)
	return fileErr == nil || headerErr == nil || (hasMarker && len(content) > maxAESKeySize)
}
