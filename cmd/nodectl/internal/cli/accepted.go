package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// acceptedFormat is the format number of an acceptedFile.
const acceptedFormat = 1

// acceptedFile has the members that an operator has accepted. It lies beside the cluster file, because
// released builds refuse unknown fields there. It lists the accepted members and not the new ones, so
// that a member is also new if such a build has added it.
type acceptedFile struct {
	Format  int            `json:"format"`
	Cluster string         `json:"cluster"`
	Members []api.Endpoint `json:"members"`
}

func (a *App) acceptedPath() string { return a.ClusterPath() + ".accepted" }

// accepted returns the accepted members. Before the first new member, these are all of the cluster file.
// If the list cannot be read, there are none.
func (a *App) accepted(file *client.ClusterFile) []api.Endpoint {
	content, err := os.ReadFile(a.acceptedPath())
	if errors.Is(err, fs.ErrNotExist) {
		return slices.Clone(file.Cluster.Members)
	}
	var list acceptedFile
	if err != nil || textfile.JSON(content, &list, true) != nil || list.Format != acceptedFormat {
		return nil
	}
	if list.Cluster != file.Cluster.ID { // left from a former cluster
		return slices.Clone(file.Cluster.Members)
	}
	return list.Members
}

func (a *App) writeAccepted(file *client.ClusterFile, members []api.Endpoint) error {
	content, err := json.MarshalIndent(acceptedFile{acceptedFormat, file.Cluster.ID, members}, "", "  ")
	if err != nil {
		return err
	}
	path := a.acceptedPath()
	beside, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*.new")
	if err != nil {
		return err
	}
	defer os.Remove(beside.Name())
	if cluster, err := os.Stat(a.ClusterPath()); err == nil {
		beside.Chmod(cluster.Mode().Perm()) // fails only on disks without modes
	}
	_, err = beside.Write(append(content, '\n'))
	if err = errors.Join(err, beside.Sync(), beside.Close()); err != nil {
		return err
	}
	return os.Rename(beside.Name(), path)
}

// NewMembers returns the members of an operator's cluster file that only a node has vouched for.
func (a *App) NewMembers(file *client.ClusterFile) []api.Endpoint {
	if file == nil || file.Operators == nil {
		return nil
	}
	accepted := a.accepted(file)
	return slices.DeleteFunc(slices.Clone(file.Cluster.Members), func(m api.Endpoint) bool { return hasMember(accepted, m) })
}

// Accept records that the operator has checked these members.
func (a *App) Accept(file *client.ClusterFile, members []api.Endpoint) error {
	accepted := a.accepted(file)
	return a.writeAccepted(file, slices.DeleteFunc(slices.Clone(file.Cluster.Members), func(m api.Endpoint) bool {
		return !hasMember(accepted, m) && !hasMember(members, m)
	}))
}

// keepAccepted writes the accepted members before the cluster file gets those of next. A member stays
// accepted with a key that its accepted key has signed.
func (s *Session) keepAccepted(ctx context.Context, next []api.Endpoint) error {
	if s.File.Operators == nil {
		return nil
	}
	return s.App.writeAccepted(s.File, s.FollowKeys(ctx, s.App.accepted(s.File), next))
}

// SayNew says how new members are accepted, if there are any.
func (a *App) SayNew(members []api.Endpoint) {
	if len(members) > 0 {
		a.Say("note: you have not accepted %s yet: compare the keys with nodectl cluster status on those machines, then run nodectl cluster accept",
			NamesOf(members))
	}
}

// NamesOf lists the names of members.
func NamesOf(members []api.Endpoint) string {
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	return strings.Join(names, ", ")
}

// MemberText names a member with its whole key.
func MemberText(m api.Endpoint) string { return fmt.Sprintf("%s, key %.64s", m.Name, m.Fingerprint) }

func hasMember(list []api.Endpoint, m api.Endpoint) bool {
	return slices.ContainsFunc(list, func(o api.Endpoint) bool { return o.ID == m.ID && o.Fingerprint == m.Fingerprint })
}
