package cli

import (
	"cmp"
	"context"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// This file handles the offline files from which the DKEK (device key encryption key) can be reconstructed. An escrow
// file contains one person's share of the DKEK, encrypted to that person's age key.

// ParseAtFlag parses the values of --at, which specify how many share files will be entered on each member. A value
// has the form NODE=COUNT, or NODE for one file.
func ParseAtFlag(values []string) (parts []api.ImportPart, err error) {
	for _, text := range values {
		name, count, found := strings.Cut(text, "=")
		n, err := strconv.Atoi(cmp.Or(count, "1"))
		if err != nil || (found && count == "") || n < 1 || n > fsm.MaxShareFiles {
			return nil, usage.Errorf("--at %.80q: must be NODE=COUNT, with a COUNT of 1 to %d files",
				text, fsm.MaxShareFiles)
		}
		parts = append(parts, api.ImportPart{Node: name, Files: n})
	}
	return parts, nil
}

// ReadEscrow reads a person's escrow file. path may also be a directory from which a file is selected later, in which
// case file.Content is nil. The age key file at keyPath is read once, on the first call to file.Identities.
func (a *App) ReadEscrow(ctx context.Context, path, keyPath string) (file operator.EscrowFile, err error) {
	readKeys := sync.OnceValues(func() ([]*age.X25519Identity, error) { return a.ReadIdentities(ctx, keyPath) })
	file.Name = path
	file.Identities = func(context.Context) ([]*age.X25519Identity, error) { return readKeys() }
	if userfile.IsDir(path) {
		return file, nil
	}
	content, err := usage.ReadFile(ctx, path, escrow.MaxFileSize,
		"specify an escrow file written by nodectl dkek escrow, or save one paper share as plain text")
	if err != nil {
		return file, SecretFileError("FILE", err, secret.RedactKeyPath)
	}
	parsed, err := escrowfile.Parse(path, content)
	file.Content = parsed.Content
	return file, err
}

// PickEscrow is like [App.ReadEscrow], for offline checks. If path is a directory, it selects a file in it. In order
// of priority, it prefers a file that the key at keyPath can decrypt, one that satisfies preferences, and one that
// belongs to the current cluster.
//
// It warns if local files, including the backups in backupDirs, show that the escrow file is outdated.
func (a *App) PickEscrow(
	ctx context.Context, path, keyPath string, preferences []escrowfile.Preference, backupDirs ...string,
) (operator.EscrowFile, error) {
	file, err := a.ReadEscrow(ctx, path, keyPath)
	if err != nil {
		return file, err
	}

	// Read the keys first, because ctx may expire while OutdatedWarning verifies a large backup.
	keys, err := file.Identities(ctx)
	if err != nil {
		return file, err
	}
	parsed, _ := escrowfile.Parse(path, file.Content) // fails only for a directory
	if isDir := file.Content == nil; isDir {
		current := a.ClusterID(ctx)
		preferences = slices.Insert(preferences, 0, escrowfile.PreferEncryptedTo(keys))
		preferences = append(preferences, escrowfile.PreferCluster(current))
		if parsed, err = escrowfile.Select(a.Infof, path, preferences...); err != nil {
			return file, err
		}
		file.Name, file.Content = parsed.Path, parsed.Content
	}
	successor := a.SuccessorClusterID(parsed.Sharing.Plan.Cluster.String())
	if warning := parsed.OutdatedWarning(ctx, a.StartProgress, successor, backupDirs...); warning != "" {
		a.Infof("warning: %s", warning)
	}
	return file, nil
}

// ClusterID returns the cluster ID from the cluster file, or "" if the file cannot be read.
func (a *App) ClusterID(ctx context.Context) string {
	file, _ := a.ReadClusterFile(ctx)
	return cmp.Or(file, &client.ClusterFile{}).Cluster.ID
}

// SuccessorClusterID returns the ID of the cluster that was rebuilt from the cluster oldID, or "" if none is known.
//
// The rebuild of earlier releases replaced the cluster file PATH, and preserved the old one as PATH.former-ID. The
// existence of that file is the evidence of a rebuild. --cluster may name either file.
func (a *App) SuccessorClusterID(oldID string) string {
	formerSuffix := clusterfile.FormerPath("", oldID)
	currentPath := strings.TrimSuffix(a.ClusterPath(), formerSuffix)
	if _, err := os.Stat(clusterfile.FormerPath(currentPath, oldID)); err != nil {
		return ""
	}
	current, err := client.ReadClusterFile(currentPath)
	if err != nil || current.Cluster.ID == oldID {
		return ""
	}
	return current.Cluster.ID
}
