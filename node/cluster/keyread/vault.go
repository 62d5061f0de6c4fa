package keyread

import (
	"crypto/ed25519"
	"crypto/mldsa"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
)

// exportResponse is the response of Vault Transit's export/encryption-key, export/signing-key and export/hmac-key.
type exportResponse struct {
	Type string            `json:"type"`
	Keys map[uint32]string `json:"keys"`
	Data *exportResponse   `json:"data"` // set if the file holds the whole response, not just its data
}

// fromVault parses the versions of a key exported by Vault or OpenBao.
//
// Every Transit key has an associated HMAC key, whose export shows the type of the main key. The user must therefore
// identify such an export by specifying an HMAC type. specifiedType is the user's type, or empty.
func fromVault(text []byte, specifiedType hsm.KeyType) (*File, error) {
	// Tolerate JSON type errors. Vault's description of a key has other values in "keys" than an export does, and is
	// rejected below with a more helpful message.
	var export exportResponse
	if err := json.Unmarshal(text, &export); errors.As(err, new(*json.SyntaxError)) {
		return nil, ErrUnknownFormat
	} else if export.Data != nil {
		export = *export.Data
	}
	if export.Type == "" {
		return nil, ErrUnknownFormat
	}
	if specifiedType.Family() == hsm.FamilyHMAC {
		export.Type = "hmac"
	}

	f := &File{Format: "a Vault export", Versions: slices.Sorted(maps.Keys(export.Keys))}
	for _, version := range f.Versions {
		key, err := parseVaultKey(export.Type, export.Keys[version])
		if err == nil {
			f.Keys = append(f.Keys, key) // before the check, so that a rejected key is wiped too
			if version == 0 || key.Type != f.Keys[0].Type {
				err = errors.New("versions must be numbered from 1 and have the same key type; export the key again")
			}
		}
		if err != nil {
			plainkey.Wipe(f.Keys...)
			return nil, fmt.Errorf("key version %d in the Vault export: %w", version, err)
		}
	}
	if len(f.Keys) == 0 {
		return nil, errors.New("the file describes a Vault key but contains no key material: " +
			"in Vault, read export/encryption-key/NAME or export/signing-key/NAME")
	}

	if missing := missingVersions(f.Versions); missing != "" {
		f.Warnings = []string{"the export is missing " + missing + ". Vault does not export versions below " +
			"min_decryption_version. Before you delete the key from Vault, lower that setting there, " +
			"export and import the key again, and then raise the setting in keycustodian"}
	}
	if family := f.Keys[0].Type.Family(); family == hsm.FamilyAES || family == hsm.FamilyEd25519 {
		f.Warnings = append(f.Warnings, "a Vault export does not show whether the key is derived or convergent. "+
			"If vault read MOUNT/keys/NAME shows derived true, do not use the key in keycustodian: "+
			"existing ciphertexts and signatures would be rejected, and all contexts would share one key")
	}
	f.Warnings = append(f.Warnings,
		"a Vault export does not include key settings such as auto_rotate_period: set them again after the import")
	return f, nil
}

// missingVersions describes the gaps in an ascending list of versions that should start at 1. It returns "" if there
// are none.
func missingVersions(versions []uint32) string {
	var gaps []string
	next := uint32(1)
	for _, n := range versions {
		if n-1 == next {
			gaps = append(gaps, fmt.Sprintf("version %d", next))
		} else if n > next {
			gaps = append(gaps, fmt.Sprintf("versions %d to %d", next, n-1))
		}
		next = n + 1
	}
	return strings.Join(gaps, ", ")
}

// parseVaultKey parses one version of an exported key. kind is Vault's name for the key type.
func parseVaultKey(kind, text string) (plainkey.Key, error) {
	raw, err := base64.StdEncoding.DecodeString(text)
	isBase64 := err == nil
	isAES := (kind == "aes128-gcm96" && len(raw) == 16) || (kind == "aes256-gcm96" && len(raw) == 32)
	switch keyType := keytype.ByName(kind); {
	case text == "":
		return plainkey.Key{}, errors.New(
			"the private key is missing: in Vault, read export/encryption-key/NAME or export/signing-key/NAME")
	case isBase64 && isAES:
		return plainkey.New(raw)
	case isBase64 && kind == "ed25519" && len(raw) == ed25519.PrivateKeySize:
		return plainkey.New(ed25519.PrivateKey(raw))
	case isBase64 && kind == "hmac":
		return plainkey.New(keyblob.HMAC{Key: raw})
	case isBase64 && keyType.Family == keytype.MLDSA && len(raw) == mldsa.PrivateKeySize:
		return plainkey.New(keyblob.MLDSA{Parameters: keyType.Parameters, Seed: raw})
	case keyType.Name == "" || keyType.Symmetric(): // an unknown type, or a symmetric key that no case above accepts
		secret.Wipe(raw)
		return plainkey.Key{}, fmt.Errorf("%w: key type %.40q cannot be imported, or the key has the wrong size",
			plainkey.ErrUnsupported, kind)
	}
	defer secret.Wipe(raw)

	// What remains is an asymmetric key in PEM, or in base64 if it was exported with format=der.
	copied := []byte(text)
	defer secret.Wipe(copied)
	noPassphrase := Options{Passphrases: func() ([]string, error) {
		return nil, errors.New("a Vault export must contain unencrypted keys") // follows "the key is encrypted: "
	}}
	var f *File
	if isBase64 {
		f, err = fromDER(raw, noPassphrase)
	} else {
		f, err = fromPEM(copied, noPassphrase)
	}
	// Ed25519 keys are normally exported as raw bytes, so a PEM or DER error would be misleading for them.
	if errors.Is(err, ErrUnknownFormat) || (err != nil && kind == "ed25519") {
		err = errors.New("the value is not a valid private key; export the key again")
	}
	if err != nil {
		return plainkey.Key{}, err
	}
	return f.Keys[0], nil
}
