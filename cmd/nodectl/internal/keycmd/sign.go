package keycmd

import (
	"cmp"
	"context"
	"crypto"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/api"
)

// signInput holds the flags that specify the data to sign or verify, and the signature scheme.
type signInput struct {
	path, digestHex, hash string
	pss                   bool
	content               tobesigned.Recorder // copy of the file for approvers, recorded while it is hashed
}

func (i *signInput) register(c *cobra.Command) {
	c.Flags().StringVar(&i.path, "in", "", "`FILE` to sign or verify; - is stdin")
	c.Flags().StringVar(&i.digestHex, "digest", "", "`HEX` digest to sign or verify, instead of a file")
	c.Flags().StringVar(&i.hash, "hash", "",
		"`HASH`: sha256 (the default), sha384 or sha512; sha1 and md5 for legacy keys")
	c.Flags().BoolVar(&i.pss, "pss", false, "use RSA-PSS with a salt as long as the hash, instead of PKCS #1 v1.5")
}

func (i *signInput) validate() error {
	if (i.path == "") == (i.digestHex == "") {
		return usage.Errorf("specify exactly one of --in FILE and --digest HEX")
	}
	_, err := ParseHash(i.hash)
	return err
}

// ParseHash is like [api.HashNamed], but returns a usage error.
func ParseHash(name string) (crypto.Hash, error) {
	hash, err := api.HashNamed(name)
	if err != nil {
		return 0, &usage.Error{Cause: err}
	}
	return hash, nil
}

// scheme returns the API's name for the signature scheme, or "" for the key's default.
func (i *signInput) scheme() string {
	if i.pss {
		return api.SchemePSS
	}
	return ""
}

// readSignInput returns the data to sign or verify: a digest and the name of its hash or, for Ed25519 and ML-DSA,
// the whole file and no hash. An empty keyType is treated as one that signs digests.
func readSignInput(
	ctx context.Context, a *cli.App, input *signInput, keyType hsm.KeyType,
) (data []byte, hash string, err error) {
	switch family := keyType.Family(); {
	case keyType.Symmetric():
		return nil, "", cli.WithHint("use nodectl key mac instead",
			usage.Errorf("an %s key cannot sign", strings.ToUpper(string(family))))
	case keyType.SignsMessages() && (input.hash != "" || input.digestHex != "" || input.pss):
		return nil, "", usage.Errorf(
			"a key of type %s signs the file itself, not a digest: pass --in without --hash, --digest or --pss",
			keyType)
	case keyType.SignsMessages():
		data, err = a.ReadInput(ctx, input.path, api.MaxMessage,
			"hash the file with openssl dgst -sha256 -binary and sign the hash, "+
				"or use an RSA or ECDSA key, which can sign files of any length")
		return data, "", err
	case input.pss && family == hsm.FamilyEC:
		return nil, "", usage.Errorf("--pss requires an RSA key: omit it for a key of type %s", keyType)
	case input.digestHex != "":
		return parseDigest(input.digestHex, input.hash)
	}

	hash = cmp.Or(input.hash, api.SHA256)
	h, err := ParseHash(hash)
	if err != nil {
		return nil, "", err
	}
	if err := fipsmode.CheckHash(h); err != nil {
		return nil, "", err
	}
	data, err = cli.ReadInputFunc(ctx, a, input.path, func(r io.Reader) ([]byte, error) {
		digest := h.New()
		_, err := io.Copy(io.MultiWriter(digest, &input.content), r)
		return digest.Sum(nil), err
	})
	return data, hash, err
}

// parseDigest decodes a hexadecimal digest and returns it with the name of its hash. If hash is empty, it selects
// the SHA-2 hash by the length of the digest.
func parseDigest(text, hash string) ([]byte, string, error) {
	digest, err := hex.DecodeString(text)
	if err != nil {
		return nil, "", usage.Errorf("--digest must be hexadecimal")
	}
	if hash == "" {
		for _, name := range []string{api.SHA256, api.SHA384, api.SHA512} {
			if h, _ := ParseHash(name); h.Size() == len(digest) {
				return digest, name, nil
			}
		}
		return nil, "", usage.Errorf("cannot infer the hash from a --digest of %d bytes: "+
			"check the digest, or pass --hash", len(digest))
	}
	h, err := ParseHash(hash)
	if err != nil {
		return nil, "", err
	}
	if h.Size() != len(digest) {
		return nil, "", usage.Errorf("a --digest for %s must have %d bytes, not %d", hash, h.Size(), len(digest))
	}
	return digest, hash, nil
}

func keySign(a *cli.App) *cobra.Command {
	var input signInput
	var out string
	c := &cobra.Command{
		Use: "sign NAME (--in FILE | --digest HEX) --out SIG", Short: "sign a file or a digest",
		Long: `Signs a file or a digest with the newest version of a key, or with NAME@VERSION.

ECDSA signatures are in ASN.1 DER. RSA signatures use PKCS #1 v1.5 or, with --pss,
PSS with a salt as long as the hash. Ed25519 and ML-DSA keys sign the file itself, up
to 256 KiB, and do not accept --hash. ML-DSA uses the pure, hedged variant with an
empty context.

If the key has an approval rule, the command opens a ceremony that shows the digest,
the reason and the requester. Run the same command again once it is approved.
Approvers also see the file, up to 256 KiB, if --attach allows that. To see who may
approve, run nodectl key rule show NAME.`,
		Example: `  nodectl key sign tables-2026 --in release.tar --out release.sig
  nodectl key public tables-2026 > tables.pub
  openssl dgst -sha256 -verify tables.pub -signature release.sig release.tar`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := errors.Join(cli.CheckKeyRef(args[0]), input.validate()); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				// A caller may have permission to sign but not to look up the key. keyType then stays empty, and
				// the node, which knows the type, validates the request.
				var keyType hsm.KeyType
				key, version, err := s.KeyVersion(ctx, args[0])
				switch {
				case err == nil:
					keyType = hsm.KeyType(key.Type)
				case !errors.Is(err, &api.Error{Code: api.CodeForbidden}):
					return err
				}

				data, hash, err := readSignInput(ctx, a, &input, keyType)
				if err != nil {
					return err
				}
				request := api.SignRequest{Key: args[0], Scheme: input.scheme(), Inputs: [][]byte{data}, Hash: hash}
				if version.Number != 0 { // the lookup succeeded, so sign with exactly that version
					request.Key = fmt.Sprintf("%s@%d", key.Name, version.Number)
				}

				var response api.SignResponse
				if err := s.Call(tobesigned.WithMessage(ctx, input.content.Bytes()),
					api.KeySign, request, &response); err != nil {
					return err
				}
				if len(response.Signatures) != 1 {
					return fmt.Errorf("invalid response: the node returned %d signatures, expected 1; "+
						"try another node with --addr", len(response.Signatures))
				}
				return a.WriteResult(out, cli.Result{Key: response.Key, Version: response.Version,
					Field: "signature", Bytes: response.Signatures[0],
					SuccessMessage: fmt.Sprintf("signed by %s@%d", response.Key, response.Version)})
			})
		},
	}
	input.register(c)
	a.AddAttachFlag(c)
	c.Flags().StringVar(&out, "out", "-", "`FILE` for the signature; - is stdout")
	cli.MarkOutputFlags(c, "out")
	return c
}
