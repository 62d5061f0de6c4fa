package cli

import (
	"cmp"
	"context"
	"strconv"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// ParseAt reads --at: it returns how many share files are typed in at each member.
func ParseAt(where []string) (parts []api.ImportPart, err error) {
	for _, text := range where {
		name, count, found := strings.Cut(text, "=")
		n, err := strconv.Atoi(cmp.Or(count, "1"))
		if err != nil || found && count == "" || n < 1 || n > fsm.MaxShareFiles {
			return nil, Usage("--at %.80q: want NODE=COUNT, of 1 to %d files", text, fsm.MaxShareFiles)
		}
		parts = append(parts, api.ImportPart{Node: name, Files: n})
	}
	return parts, nil
}

// ReadEscrow reads a person's escrow file. The key in the file identity is read when it is needed.
func (a *App) ReadEscrow(ctx context.Context, name, identity string) (operator.EscrowFile, error) {
	content, err := ReadFile(ctx, name, escrow.MaxFileSize, "nodectl dkek escrow writes such files, NAME.escrow")
	keys := func(ctx context.Context) ([]*age.X25519Identity, error) { return a.ReadIdentities(ctx, identity) }
	file := operator.EscrowFile{Name: name, Content: content, Identities: keys}
	return file, SecretFileError("FILE", err, secret.RedactKeyPath)
}
