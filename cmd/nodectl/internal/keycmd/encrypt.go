package keycmd

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// keyName returns the NAME part of NAME or NAME@VERSION.
func keyName(ref string) string {
	name, _, _ := strings.Cut(ref, "@")
	return name
}

func sortAndJoin(parts []string) string {
	slices.Sort(parts)
	return strings.Join(parts, ",")
}

// fileFlags holds the flags of a command that reads one file and writes another.
type fileFlags struct{ in, out, aad string }

// register adds --in and --out to c and, if withAAD is set, --aad for additional authenticated data.
func (f *fileFlags) register(c *cobra.Command, withAAD bool) {
	c.Flags().StringVar(&f.in, "in", "-", "`FILE` to read; - is stdin")
	c.Flags().StringVar(&f.out, "out", "-", "`FILE` to write; - is stdout")
	cli.MarkOutputFlags(c, "out")
	if withAAD {
		c.Flags().StringVar(&f.aad, "aad", "", "`TEXT` to use as additional authenticated data (AES-GCM) or OAEP label")
	}
}

func keyEncrypt(a *cli.App) *cobra.Command {
	var f fileFlags
	c := &cobra.Command{
		Use: "encrypt NAME --in FILE --out FILE", Short: "encrypt a file",
		Long: `Encrypts a file with the newest version of a key, or with NAME@VERSION.

With an AES key, the device encrypts up to 256 KiB, or 2 KiB if it is a SmartCard-HSM. The
output is a line that names the version: vault:vVERSION: and the base64 of
nonce(12) || ciphertext || tag(16). With -o json, the version and those bytes are
separate fields.

With an RSA key, nodectl encrypts locally with the public key, using OAEP with SHA-256.`,
		Example: `  nodectl key encrypt db/backup --in data.key --out data.key.enc`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			plaintext, err := a.ReadInput(ctx, f.in, api.MaxMessage, cli.DataKeyHint)
			if err != nil {
				return cli.SecretFileError("--in", err, secret.RedactPath)
			}
			defer secret.Wipe(plaintext)

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				// A caller may have permission to encrypt but not to look up the key. The request then goes to the
				// node, whatever the key's type.
				key, version, lookupErr := s.KeyVersion(ctx, args[0])
				if lookupErr != nil && !errors.Is(lookupErr, &api.Error{Code: api.CodeForbidden}) {
					return lookupErr
				}
				var err error
				response := api.EncryptResponse{Version: version.Number}
				if lookupErr == nil && hsm.KeyType(key.Type).Family() == hsm.FamilyRSA {
					response.Ciphertext, err = encryptOAEP(key, version, plaintext, f.aad)
				} else {
					err = s.Call(ctx, api.KeyEncrypt,
						api.EncryptRequest{Key: args[0], Plaintext: plaintext, Additional: []byte(f.aad)}, &response)
				}
				if err != nil {
					return err
				}

				name := keyName(args[0])
				result := cli.Result{Key: name, Version: response.Version,
					Field: "ciphertext", Bytes: response.Ciphertext,
					SuccessMessage: fmt.Sprintf("encrypted with %s@%d", name, response.Version)}
				// key.Type may be unknown, but RSA's padding is always longer than the nonce and tag of AES-GCM.
				isAES := len(response.Ciphertext)-len(plaintext) == api.MaxCiphertext-api.MaxMessage
				isJSONField := f.out == "-" && a.Output == "json"
				if isAES && !isJSONField {
					result.Bytes, result.Text = cli.EncodeValue(response.Ciphertext, response.Version), true
				}
				return a.WriteResult(f.out, result)
			})
		},
	}
	f.register(c, true /* withAAD */)
	return c
}

// encryptOAEP encrypts plaintext with RSA-OAEP and SHA-256. It runs locally, since it needs only the public key.
func encryptOAEP(key api.Key, version api.KeyVersion, plaintext []byte, label string) ([]byte, error) {
	// A key's usage never changes, so the cluster could never decrypt what was encrypted under a signing key.
	if !slices.Contains(key.Usage, api.VerbEncrypt) && !slices.Contains(key.Usage, api.VerbDecrypt) {
		return nil, &api.Error{Code: api.CodeNotAllowed,
			Message: fmt.Sprintf("the usage of key %s permits neither encryption nor decryption", key.Name)}
	}
	if version.State != api.VersionEnabled {
		return nil, &api.Error{Code: api.CodeWrongState,
			Message: fmt.Sprintf("%s@%d is %s", key.Name, version.Number, version.State)}
	}
	public, err := cli.ParseSPKI(version.Public)
	if err != nil {
		return nil, err
	}
	rsaKey, ok := public.(*rsa.PublicKey)
	if !ok {
		return nil, fmt.Errorf("invalid response: the public key of %s must be an RSA key, got %T; "+
			"try another node with --addr", key.Name, public)
	}
	// OAEP padding occupies two hashes and two more bytes.
	if maxLen := rsaKey.Size() - 2*sha256.Size - 2; len(plaintext) > maxLen {
		return nil, cli.WithHint("encrypt the file with a random data key, and use this key to encrypt the data key",
			fmt.Errorf("key %s can encrypt at most %d bytes, but the input has %d", key.Name, maxLen, len(plaintext)))
	}
	return rsa.EncryptOAEP(sha256.New(), rand.Reader, rsaKey, plaintext, []byte(label))
}

func keyDecrypt(a *cli.App) *cobra.Command {
	var f fileFlags
	var request api.DecryptRequest
	c := &cobra.Command{
		Use: "decrypt NAME --in FILE --out FILE", Short: "decrypt a file", Args: cobra.ExactArgs(1),
		Long: `Decrypts the output of nodectl key encrypt, with the enabled version that encrypted it.
The input may also be a ciphertext in binary, base64 or hexadecimal. The output file is
created with mode 0600.

An RSA key uses OAEP with SHA-256, unless you pass --scheme or --hash. openssl uses
pkcs1v15 by default. That scheme cannot reliably detect a wrong key or a changed input.

With pkcs1v15, or if the key has an approval rule, the command does not search for the
version. It uses NAME@VERSION, the version that the file names, or else the newest.`,
		Example: `  nodectl key decrypt db/backup --in data.key.enc --out data.key`,
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			ciphertext, version, err := a.ReadCiphertext(ctx, f.in)
			if err != nil {
				return err
			}
			request.Key = cli.WithVersion(args[0], version)
			request.Ciphertext, request.Additional = ciphertext, []byte(f.aad)
			response, err := decrypt(ctx, a, request)
			if err != nil {
				return err
			}
			defer secret.Wipe(response.Plaintext)
			return a.WriteResult(f.out, cli.Result{Key: keyName(args[0]), Version: response.Version,
				Field: "plaintext", Bytes: response.Plaintext, Secret: true})
		},
	}
	f.register(c, true /* withAAD */)
	c.Flags().StringVar(&request.Scheme, "scheme", "", "RSA padding `SCHEME`: oaep or pkcs1v15")
	c.Flags().StringVar(&request.Hash, "hash", "", "`HASH` for OAEP: sha256, sha384 or sha512; sha1 for legacy keys")
	return c
}

// decrypt has the cluster decrypt a ciphertext.
//
// It tries no other scheme than the requested one. About 1 in 430 OAEP ciphertexts for a 2048-bit key also has valid
// PKCS #1 v1.5 padding, and would decrypt to wrong bytes.
func decrypt(ctx context.Context, a *cli.App, request api.DecryptRequest) (response api.DecryptResponse, err error) {
	err = a.Call(ctx, api.KeyDecrypt, request, &response)
	if errors.Is(err, &api.Error{Code: api.CodeDecryption}) && request.Scheme == "" && request.Hash == "" {
		err = cli.WithHint("check the key and --aad, and that the input is unmodified and its version is enabled. "+
			"If the key has an approval rule, specify NAME@VERSION. "+
			"For an RSA ciphertext from openssl, pass --scheme pkcs1v15. If it uses OAEP, encrypt it again with "+
			"-pkeyopt rsa_oaep_md:sha256, because openssl's default needs --hash sha1 and a key with --legacy", err)
	}
	return response, err
}

func keyDerive(a *cli.App) *cobra.Command {
	var peer, out string
	c := &cobra.Command{
		Use: "derive NAME --peer FILE.pub --out FILE", Short: "derive a shared secret with a peer's public key (ECDH)",
		Args: cobra.ExactArgs(1),
		Long: `Derives a shared secret with ECDH. The output is the raw X coordinate of the shared
point, and has the size of the curve's field. Pass it through a KDF before using it
as a key. The output file is created with mode 0600.`,
		Example: `  nodectl key derive exchange --peer bob.pub --out shared`,
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			if peer == "" {
				return usage.Errorf("key derive requires --peer FILE.pub")
			}
			spki, err := a.ReadPeerKey(ctx, peer, "specify the peer's public key, as written by openssl pkey -pubout")
			if err != nil {
				return err
			}
			var response api.DeriveResponse
			if err := a.Call(ctx, api.KeyDerive, api.DeriveRequest{Key: args[0], Peer: spki}, &response); err != nil {
				return err
			}
			defer secret.Wipe(response.Shared)
			return a.WriteResult(out, cli.Result{Key: keyName(args[0]), Version: response.Version,
				Field: "shared", Bytes: response.Shared, Secret: true})
		},
	}
	c.Flags().StringVar(&peer, "peer", "", "PEM `FILE` with the peer's public key")
	c.Flags().StringVar(&out, "out", "-", "`FILE` to write; - is stdout")
	cli.MarkOutputFlags(c, "out")
	return c
}

// RandomCommand returns the "nodectl random" command.
func RandomCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "random N", Short: "print N random bytes from a device, in hex (base64 with -o json)",
		Args:    cobra.ExactArgs(1),
		Example: "  nodectl random 32",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			n, err := strconv.Atoi(args[0])
			if err != nil || n < 1 || n > api.MaxRandom {
				return usage.Errorf("invalid number of bytes %.40q: must be from 1 to %d", args[0], api.MaxRandom)
			}
			var response api.RandomResponse
			if err := a.Call(ctx, api.Random, api.RandomQuery{Bytes: n}, &response); err != nil {
				return err
			}
			if len(response.Random) != n {
				return fmt.Errorf("invalid response: the node returned %d bytes, expected %d; "+
					"try another node with --addr", len(response.Random), n)
			}
			return a.PrintResult(response,
				func(w io.Writer) { cli.Row(w, hex.EncodeToString(response.Random)) })
		},
	}
}
