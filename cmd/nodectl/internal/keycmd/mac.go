package keycmd

import (
	"crypto/hmac"
	"encoding/hex"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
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
1 otherwise. Verifying a MAC requires the same permission as computing one.`,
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
				return cli.UsageErrorf("--verify must be a MAC in hexadecimal")
			}

			request.Key = args[0]
			request.Message, err = a.ReadInput(ctx, f.in, api.MaxMessage,
				"hash the file with openssl dgst -sha256 -binary, and compute the MAC of the hash")
			if err != nil {
				return cli.SecretFileError("--in", err, secret.RedactPath)
			}
			var response api.MACResponse
			if err := a.Call(ctx, api.KeyMAC, request, &response); err != nil {
				return err
			}
			switch {
			case verify:
				return compareMAC(a, keyName(args[0]), response, expected)
			case f.out == "-" && a.Output != "json":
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

// compareMAC compares two MACs in constant time, and reports the result as "nodectl key verify" does. A mismatch
// is an error, but with -o json the result is printed as well.
func compareMAC(a *cli.App, name string, computed api.MACResponse, expected []byte) error {
	valid := hmac.Equal(computed.MAC, expected)
	result := map[string]any{"valid": valid, "key": name, "version": computed.Version}
	if valid {
		return a.PrintResult(result, func(w io.Writer) { cli.Row(w, "valid") })
	}
	if a.Output == "json" {
		if err := a.PrintResult(result, nil); err != nil {
			return err
		}
	}

	hint := "check whether the MAC was computed with another key version (NAME@1) or for another file"
	if len(expected) != len(computed.MAC) {
		hint = fmt.Sprintf("the MAC has %d bytes instead of %d: it is truncated, or was computed with another --hash",
			len(expected), len(computed.MAC))
	}
	return cli.WithHint(hint, fmt.Errorf("the MAC does not verify under %s@%d", name, computed.Version))
}
