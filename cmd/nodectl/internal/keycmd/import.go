package keycmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyImport(a *cli.App) *cobra.Command {
	request := api.KeyImportRequest{}
	var terms keyTerms
	var trust bool
	c := &cobra.Command{
		Use: "import NAME FILE...", Short: "import a key that was wrapped elsewhere under the cluster's DKEK",
		Long: `Imports a key from a file of sc-hsm-tool --wrap-key, or from a bare key blob,
which a device with the cluster's DKEK has wrapped. The node's device unwraps and
proves the key, and the command ends when the key is committed like a new one.
Several files are the versions of one key, the oldest first. If NAME has versions
already, --version is the number for the first file. The newest version must then
have been imported too: no import replaces a key that was made here.

A bare blob needs --type, and a device that finds another type in it refuses it.
No card can tell aes-192 from aes-256, but a software device can. If another node
has one, a node with a card refuses such a blob, and names that node. If there are
only cards, --type is believed; with --trust-type it is always believed, for when
that other node is gone. A key with the wrong type cannot be restored into a
software device.

A key can be imported only once, and not after the cluster has destroyed it. key
show says "imported", since others may have backups of the key and use it
elsewhere. After the import delete the file, and the key in the device from which
it came. The command needs an operator's key.`,
		Example: `  nodectl key import signing/2019 wrapped.key --usage sign,verify
  nodectl key import tokens old.key new.key --copies 2
  nodectl key import tokens newest.key --version 3`,
		Args: cobra.MinimumNArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			request.Name = args[0]
			if err := CheckKeyName(request.Name); err != nil {
				return err
			}
			if request.Version == 0 || int(request.Version)+len(args) > math.MaxInt32 {
				return cli.Usage("--version is a number from 1")
			}
			if request.Version > 1 && terms.given() {
				return cli.Usage("a further version has the usage, labels and policy of its key: leave them out")
			}
			if a.Request != "" && len(args) > 2 {
				return cli.Usage("--request-id is for one file: give only the file whose outcome was unknown")
			}
			if trust && request.Type == "" {
				return cli.Usage("--trust-type needs --type")
			}
			var err error
			if request.Labels, request.Usage, err = terms.parse(); err != nil {
				return err
			}
			request.Copies, request.Legacy = terms.copies, terms.legacy
			files, err := readKeys(ctx, a, args[1:], request.Type, trust)
			if err != nil {
				return err
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) (err error) {
				if request.Clients, err = findClients(ctx, s, terms.clients); err != nil {
					return err
				}
				return importKeys(ctx, s, request, args[1:], files)
			})
		},
	}
	c.Flags().StringVar(&request.Type, "type", "", "`TYPE` of the key, where the file does not tell")
	c.Flags().BoolVar(&trust, "trust-type", false, "believe --type, even if another node's device could check it")
	c.Flags().Uint32Var(&request.Version, "version", 1, "the `NUMBER` of the first file's version")
	terms.add(c)
	return c
}

// unsupportedHint is the hint for a key whose type, size or curve is not supported.
const unsupportedHint = "use this key where it is, or make one of a type that nodectl key create --help lists"

// readKeys reads all files before the first is sent, and says what is in each. With trust it
// adds the given type to files that do not say theirs.
func readKeys(ctx context.Context, a *cli.App, paths []string, given string, trust bool) ([][]byte, error) {
	const hint = "give what sc-hsm-tool --wrap-key has written"
	if given != "" {
		if _, err := hsm.ParseKeyType(given); err != nil {
			return nil, &cli.UsageError{Cause: err}
		}
	}
	var files [][]byte
	for _, path := range paths {
		if path == "-" {
			return nil, cli.Usage("a wrapped key is read from a file, not from stdin")
		}
		content, err := cli.ReadFile(ctx, path, keyfile.MaxFile, hint)
		if err != nil {
			return nil, err
		}
		key, err := keyfile.Read(content)
		if err != nil {
			if errors.Is(err, keyfile.ErrUnsupported) {
				return nil, cli.Hint(unsupportedHint, fmt.Errorf("%s: %w", path, err))
			}
			return nil, cli.Hint(hint, fmt.Errorf("%s: %w", path, err))
		}
		what := string(key.Type)
		switch {
		case what == "" && given == "":
			return nil, cli.Hint("give it with --type", cli.Usage("%s does not say which type of key of %s it holds", path, key.Family))
		case what == "":
			what = given
		case given != "" && given != what:
			return nil, cli.Usage("%s holds a key of type %s, not %s", path, what, given)
		}
		if key.Label != "" {
			what += fmt.Sprintf(", label %q", key.Label)
		}
		a.Say("%s: a key of type %s, wrapped under a DKEK with check value %X", path, what, key.KCV[:])
		if trust {
			if content, err = sayType(content, hsm.KeyType(given)); err != nil {
				return nil, fmt.Errorf("%s: %w", path, err)
			}
		}
		files = append(files, content)
	}
	return files, nil
}

// importKeys imports one file after the other, the first as the version that the
// request names.
func importKeys(ctx context.Context, s *cli.Session, request api.KeyImportRequest, paths []string, files [][]byte) error {
	var key api.Key
	for i, path := range paths {
		request.File = files[i]
		if err := s.Call(ctx, api.KeyImport, request, &key); err != nil {
			if i > 0 {
				s.App.Say("the versions up to %s@%d are imported; go on with --version %d, without usage, labels or policy",
					request.Name, request.Version-1, request.Version)
			}
			return withImportHint(request, fmt.Errorf("%s: %w", path, err))
		}
		request = api.KeyImportRequest{Name: request.Name, Version: request.Version + 1, Type: request.Type}
	}
	return showKey(s.App, key)
}

// sayType turns the bare blob of an AES key into a file that says its type. A node believes
// that.
func sayType(file []byte, given hsm.KeyType) ([]byte, error) {
	key, err := keyfile.Read(file)
	if err != nil || key.Type != "" || !given.Symmetric() {
		return file, err
	}
	return keyfile.Write(keyfile.Key{Blob: key.Blob, Type: given}, nil)
}

// withImportHint adds a hint to a refusal that has none.
func withImportHint(request api.KeyImportRequest, err error) error {
	var said *api.Error
	if errors.As(err, &said) && said.Code == api.CodeNoDKEK && strings.Contains(said.Message, "dkek create") { // a new DKEK would not unwrap the key
		return &api.Error{Code: said.Code, Message: "the cluster has no DKEK yet", Hint: "give it the DKEK under which the key is wrapped: nodectl dkek import"}
	}
	file, readErr := keyfile.Read(request.File)
	if readErr == nil && file.Type.Legacy() {
		err = cli.RefusedWith(api.CodeNotAllowed, legacyHint(string(file.Type))+", in addition to an operator's key", err)
	}
	var known *cli.Hinted
	if errors.As(err, &known) {
		return err
	}
	err = cli.RefusedWith(api.CodeNotAllowed, "use an operator's key: --key FILE", err)
	err = cli.RefusedWith(api.CodeConflict, "wrap the key in a device that has the cluster's DKEK: nodectl dkek status has its check value", err)
	return cli.RefusedWith(api.CodeExists, "see it with nodectl key show; a further version of a key takes --version", err)
}
