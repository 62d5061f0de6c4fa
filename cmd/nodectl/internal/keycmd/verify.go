package keycmd

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyVerify(a *cli.App) *cobra.Command {
	var input signInput
	var sigPath string
	c := &cobra.Command{
		Use:   "verify NAME (--in FILE | --digest HEX) --sig SIG",
		Short: "verify a signature locally, with the public key",
		Long: `Verifies a signature with the public key of any enabled version, or of NAME@VERSION
in any state. SIG may be in the format of nodectl key sign, openssl or JWS, and may be
encoded in base64 or hexadecimal. The command exits 0 if the signature is valid, and 1
otherwise. With -o json, the field "valid" is true or false.`,
		Example: `  nodectl key verify tables-2026 --in release.tar --sig release.sig`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := errors.Join(cli.CheckKeyRef(args[0]), input.validate()); err != nil {
				return err
			}
			if sigPath == "" {
				return usage.Errorf("key verify requires --sig FILE")
			}
			content, err := a.ReadInput(ctx, sigPath, maxSignatureFileSize,
				"the file is too large to be a signature; specify a file written by nodectl key sign")
			if err != nil {
				return err
			}
			sig, _ := cli.DecodeValue(content) // the file must not select a version that is disabled
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				err := verifySignature(ctx, s, args[0], input, sig)
				if errors.Is(err, signature.ErrFormat) {
					return cli.WithHint("specify a file that holds only the signature, as nodectl key sign --out writes",
						fmt.Errorf("%s: %w", sigPath, err))
				}
				return err
			})
		},
	}
	input.register(c)
	c.Flags().StringVar(&sigPath, "sig", "", "`FILE` with the signature")
	return c
}

// verifySignature verifies sig under the key reference ref, and prints the result. An invalid signature is an error,
// but with -o json the result is printed as well.
func verifySignature(ctx context.Context, s *cli.Session, ref string, input signInput, sig []byte) error {
	key, selected, err := s.KeyVersion(ctx, ref)
	if err != nil {
		return err
	}
	if hsm.KeyType(key.Type).Symmetric() {
		return &api.Error{Code: api.CodeNotAllowed, Cause: api.CauseKeyForbids,
			Message: fmt.Sprintf("key %s is symmetric (%s) and has no public key", key.Name, key.Type),
			Hint:    "to verify a MAC, use nodectl key mac --verify"}
	}
	data, hash, err := readSignInput(ctx, s.App, &input, hsm.KeyType(key.Type))
	if err != nil {
		return err
	}
	h, err := ParseHash(cmp.Or(hash, api.SHA256)) // hash is empty for Ed25519 and ML-DSA, which need none
	if err != nil {
		return err
	}
	isBareName := !strings.Contains(ref, "@")
	candidates := []api.KeyVersion{selected}
	if isBareName {
		candidates = key.Versions
	}
	signer, found := findSigner(candidates, func(public crypto.PublicKey) bool {
		return signature.Verify(public, data, sig, h, input.pss)
	})
	valid := found && (signer.State == api.VersionEnabled || !isBareName)
	if valid {
		s.App.Infof("good signature by %s@%d", key.Name, signer.Number)
		if signer.State != api.VersionEnabled {
			s.App.Infof("note: that version is %s", signer.State)
		}
	}
	if err := printValidity(s.App, key.Name, cmp.Or(signer.Number, selected.Number), valid); err != nil || valid {
		return err
	}
	if found {
		return cli.WithHint(fmt.Sprintf("to accept that version, specify %s@%d", key.Name, signer.Number),
			fmt.Errorf("the signature was made by %s@%d, which is %s", key.Name, signer.Number, signer.State))
	}

	// Diagnose the failure, for the hint.
	public, err := cli.ParseSPKI(selected.Public)
	if err != nil {
		return err
	}
	if _, err := signature.Parse(public, sig); err != nil {
		return err
	}
	hint := "check whether the signature was made with another key or for another file"
	if flags := suggestVerifyFlags(ctx, input, hsm.KeyType(key.Type), candidates, sig); flags != "" {
		hint = "the signature is valid with " + flags
	}
	return cli.WithHint(hint, fmt.Errorf("the signature does not verify under %s", describeCandidates(ref)))
}

// findSigner returns the newest of versions whose public key verifies a signature.
func findSigner(versions []api.KeyVersion, verifies func(crypto.PublicKey) bool) (signer api.KeyVersion, found bool) {
	for _, version := range slices.Backward(versions) {
		if public, err := cli.ParseSPKI(version.Public); err == nil && verifies(public) {
			return version, true
		}
	}
	return api.KeyVersion{}, false
}

// describeCandidates names the versions that a verification under the key reference ref tries.
func describeCandidates(ref string) string {
	if strings.Contains(ref, "@") {
		return ref
	}
	return "any enabled version of " + ref
}

// printValidity prints the result of verifying a signature or a MAC. As text, it prints only a success.
func printValidity(a *cli.App, name string, version uint32, valid bool) error {
	if !valid && a.Output != "json" {
		return nil
	}
	result := map[string]any{"valid": valid, "key": name, "version": version}
	return a.PrintResult(result, func(w io.Writer) { cli.Row(w, "valid") })
}

// maxSignatureFileSize is the size limit of a signature file, in bytes. It is enough for an ML-DSA-87 signature
// written as hexadecimal digits in UTF-16.
const maxSignatureFileSize = 32 << 10

// suggestVerifyFlags tries each hash and scheme, and returns the flags with which the signature verifies, or "" if
// there are none. It has to read the input again, so it also returns "" if --in is not a regular file.
func suggestVerifyFlags(
	ctx context.Context, input signInput, keyType hsm.KeyType, versions []api.KeyVersion, sig []byte,
) string {
	info, err := os.Stat(input.path)
	isFile := input.path != "-" && err == nil && info.Mode().IsRegular()
	canReread := input.digestHex != "" || isFile
	if !canReread || keyType.SignsMessages() {
		return ""
	}

	isRSA := keyType.Family() == hsm.FamilyRSA
	for _, hash := range []string{api.SHA256, api.SHA384, api.SHA512, api.SHA1, api.MD5} {
		candidate := signInput{path: input.path, digestHex: input.digestHex, hash: hash}
		data, _, err := readSignInput(ctx, nil /* needed only for stdin */, &candidate, keyType)
		if err != nil {
			continue
		}
		h, _ := ParseHash(hash)
		for _, pss := range []bool{false, true} {
			if pss && !isRSA {
				continue
			}
			verifies := func(public crypto.PublicKey) bool { return signature.Verify(public, data, sig, h, pss) }
			if _, found := findSigner(versions, verifies); !found {
				continue
			}
			flags := "--hash " + hash
			if pss {
				flags += " --pss"
			} else if input.pss {
				flags += ", without --pss"
			}
			return flags
		}
	}
	return ""
}
