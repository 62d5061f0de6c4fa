package keycmd

import (
	"context"
	"crypto/hmac"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyMAC(a *cli.App) *cobra.Command {
	var f fileFlags
	var request api.MACRequest
	var expectedHex string
	c := &cobra.Command{
		Use: "mac NAME --in FILE", Short: "print or verify the HMAC or AES-CMAC of a file", Args: cobra.ExactArgs(1),
		Long: `Prints the MAC of a file of up to 256 KiB in hex, or in base64 with -o json. An AES key
computes a CMAC. An HMAC key uses the hash that matches its size, unless you pass --hash.

With --verify, the command prints no MAC. It exits 0 if the specified MAC is correct, and
1 otherwise. Verifying a MAC requires the same permission as computing one. If you may
also list the key, and it has no approval rule, NAME stands for any enabled version.
Each version that is tried counts as one operation.`,
		Example: `  nodectl key mac tags --in message
  nodectl key mac hooks@2 --in body.json --verify "$signature"`,
		RunE: func(c *cobra.Command, args []string) (err error) {
			ctx, cancel := a.Context(c)
			defer cancel()
			_, hashErr := ParseHash(request.Hash)
			if err := errors.Join(cli.CheckKeyRef(args[0]), hashErr); err != nil {
				return err
			}
			verify := c.Flags().Changed("verify")
			expected, err := hex.DecodeString(expectedHex)
			if verify && (err != nil || len(expected) == 0) {
				return usage.Errorf("--verify must be a MAC in hexadecimal")
			}
			if verify && cli.HasNoWait(c) {
				return usage.Errorf("--verify cannot be combined with --no-wait, which exits 0 without a result")
			}

			request.Key = args[0]
			request.Message, err = a.ReadInput(ctx, f.in, api.MaxMessage,
				"hash the file with openssl dgst -sha256 -binary, and compute the MAC of the hash")
			if err != nil {
				return cli.SecretFileError("--in", err, secret.RedactPath)
			}
			if verify {
				return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
					return verifyMAC(ctx, s, request, expected)
				})
			}
			var response api.MACResponse
			if err := a.Call(ctx, api.KeyMAC, request, &response); err != nil {
				return err
			}
			if f.out == "-" && a.Output != "json" {
				cli.Row(a.Out, hex.EncodeToString(response.MAC))
				return nil
			}
			return a.WriteResult(f.out,
				cli.Result{Key: keyName(args[0]), Version: response.Version, Field: "mac", Bytes: response.MAC})
		},
	}
	f.register(c, false /* withAAD */)
	c.Flags().StringVar(&request.Hash, "hash", "", "`HASH` for an HMAC: sha256, sha384 or sha512")
	c.Flags().StringVar(&expectedHex, "verify", "", "`HEX` MAC to compare with")
	c.MarkFlagsMutuallyExclusive("verify", "out")
	return c
}

// verifyMAC has the cluster compute the MAC with each version that may have produced expected, and reports the result
// as "nodectl key verify" does.
func verifyMAC(ctx context.Context, s *cli.Session, request api.MACRequest, expected []byte) error {
	ref, name := request.Key, keyName(request.Key)
	candidates, err := findMACCandidates(ctx, s, ref)
	if err != nil {
		return err
	}
	var newest api.MACResponse
	for _, request.Key = range candidates {
		var computed api.MACResponse
		if err := s.Call(ctx, api.KeyMAC, request, &computed); err != nil {
			return err
		}
		if hmac.Equal(computed.MAC, expected) {
			return printValidity(s.App, name, computed.Version, true)
		}
		if computed.Version > newest.Version {
			newest = computed
		}
	}
	if err := printValidity(s.App, name, newest.Version, false); err != nil {
		return err
	}

	hint := "check the file, and that the version that computed the MAC is enabled"
	if len(candidates) == 1 {
		ref = cli.WithVersion(ref, newest.Version)
		hint = "check whether the MAC was computed with another key version (NAME@1) or for another file"
	}
	if len(expected) != len(newest.MAC) {
		hint = fmt.Sprintf("the MAC has %d bytes instead of %d: it is truncated, or was computed with another --hash",
			len(expected), len(newest.MAC))
	}
	return cli.WithHint(hint, fmt.Errorf("the MAC does not verify under %s", describeCandidates(ref)))
}

// findMACCandidates returns the key references with which to verify a MAC under ref, newest first. For a bare name,
// these are the enabled versions, unless the caller cannot list them or each would need its own approval.
func findMACCandidates(ctx context.Context, s *cli.Session, ref string) (refs []string, err error) {
	if strings.Contains(ref, "@") {
		return []string{ref}, nil
	}
	key, _, err := s.KeyVersion(ctx, ref)
	if err != nil && !isPermissionDenied(err) {
		return nil, err
	}
	for _, version := range slices.Backward(key.Versions) {
		if version.State == api.VersionEnabled {
			refs = append(refs, cli.WithVersion(ref, version.Number))
		}
	}
	if len(refs) == 0 || key.Rule != nil {
		return []string{ref}, nil
	}
	return refs, nil
}
