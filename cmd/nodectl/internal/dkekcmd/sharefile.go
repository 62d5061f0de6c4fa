package dkekcmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
)

// readShareFiles reads encrypted DKEK shares in the .pbe format of sc-hsm-tool. It rejects files in another format.
// It also rejects duplicates: the shares are combined by XOR, so two equal shares would cancel out.
func readShareFiles(ctx context.Context, files []string) ([][]byte, error) {
	const hint = "specify a 64-byte share file from sc-hsm-tool --create-dkek-share or nodectl dkek export; " +
		"for an escrow file, add --identity and --with"
	var contents [][]byte
	for _, name := range files {
		if userfile.IsDir(name) {
			return nil, usage.Errorf("%s: is a directory; to select an escrow file from it, add --identity and --with",
				name)
		}
		content, err := usage.ReadFile(ctx, name, keyblob.ShareFile, hint)
		if err != nil {
			// Redact the name, in case the user passed the password or the share itself by mistake.
			return nil, cli.SecretFileError("FILE", err, secret.RedactKeyPath)
		}
		if len(content) != keyblob.ShareFile || !bytes.HasPrefix(content, []byte("Salted__")) {
			return nil, cli.WithHint(hint,
				fmt.Errorf("%s is not a DKEK share file: it must be %d bytes long and begin with Salted__", name,
					keyblob.ShareFile))
		}
		if i := slices.IndexFunc(contents, func(other []byte) bool { return bytes.Equal(other, content) }); i >= 0 {
			return nil, cli.WithHint("specify each share file only once: two identical shares cancel each other out",
				fmt.Errorf("%s is the same file as %s", name, files[i]))
		}
		contents = append(contents, content)
	}
	return contents, nil
}

// decryptShareFiles reads each file's password, or its parts, and returns the decrypted shares. The caller must wipe
// the shares, even after an error.
//
// contents[i] and sources[i] belong to files[i]. A file has one password source, unless sc-hsm-tool split its password
// into parts among several people, called custodians. It then has one source for each custodian.
func decryptShareFiles(
	ctx context.Context, a *cli.App, files []string, contents [][]byte, sources [][]string,
) ([]*secret.Bytes, error) {
	parts, err := readPasswordParts(ctx, files, sources)
	defer func() {
		for i := range parts {
			parts[i].Wipe()
		}
	}()
	if err != nil {
		return nil, err
	}
	var shares []*secret.Bytes
	for i, name := range files {
		var share *secret.Bytes
		if custodians := len(sources[i]); custodians > 1 {
			// The parts yield the password modulo a prime. Before version 0.16, sc-hsm-tool could generate a password
			// larger than that prime, so the result plus the prime can be a second candidate.
			share, err = tryPasswords(ctx, a, name, contents[i], parts[i].Passwords()...)
			if errors.Is(err, keyblob.ErrWrongPassword) {
				err = cli.WithHint("compare every share value with what sc-hsm-tool showed. "+
					"If all are correct, check whether more custodians are required "+
					"(sc-hsm-tool's --pwd-shares-threshold). Otherwise the file was modified. "+
					"Nothing was sent to the node",
					fmt.Errorf("the password parts of %d custodians do not decrypt %s", custodians, name))
			}
		} else {
			share, err = decryptWithSource(ctx, a, name, contents[i], sources[i][0])
		}
		if err != nil {
			return shares, err
		}
		shares = append(shares, share)
		for j, other := range shares[:i] {
			if share.Equal(other) {
				return shares, cli.WithHint("specify each share only once: two identical shares cancel each other out",
					fmt.Errorf("%s holds the same share as %s", name, files[j]))
			}
		}
	}
	return shares, nil
}

// decryptWithSource decrypts a share file with a whole password that it reads from source.
func decryptWithSource(
	ctx context.Context, a *cli.App, name string, content []byte, source string,
) (*secret.Bytes, error) {
	password, err := readPassword(ctx, source, "password of "+name)
	if err != nil {
		return nil, err
	}
	// The alternatives are other interpretations of the input, for example with its surrounding white space.
	candidates := append([]*secret.Bytes{password}, secret.Alternatives(password)...)
	share, err := tryPasswords(ctx, a, name, content, candidates...)
	if errors.Is(err, keyblob.ErrWrongPassword) {
		return nil, cli.WithHint("try again; nothing was sent to the node. If the password is split among "+
			"custodians, specify how many with --password-parts",
			fmt.Errorf("wrong password for %s, or the file was modified", name))
	}
	return share, err
}

// tryPasswords decrypts a share file with the first of the passwords that is correct. It wipes all the passwords.
func tryPasswords(
	ctx context.Context, a *cli.App, name string, content []byte, passwords ...*secret.Bytes,
) (share *secret.Bytes, err error) {
	defer func() {
		for _, password := range passwords {
			password.Wipe()
		}
	}()
	progress := a.ProgressLine()
	defer progress.End()
	for _, password := range passwords {
		share, err = keyblob.OpenShare(ctx, password, content, progress.Percent("decrypting "+name))
		if !errors.Is(err, keyblob.ErrWrongPassword) {
			break
		}
	}
	return share, err
}
