package simulation_test

import (
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A clusterFile belongs to an application. Nobody but its client ever refreshes it.
type clusterFile struct {
	number  int
	path    string
	members []*member // when the application last ran
}

func (f *clusterFile) String() string { return fmt.Sprintf("cluster file %d", f.number) }

func (w *world) handOutClusterFile() {
	file := client.ClusterFile{Format: client.ClusterFormat}
	w.ask(caller{w.cluster.Operators[0], w.members[0]}, api.ClusterShow, nil, &file.Cluster)
	f := &clusterFile{len(w.clusterFiles) + 1, filepath.Join(w.t.TempDir(), "cluster.json"), slices.Clone(w.members)}
	must(file.Write(f.path))
	w.clusterFiles = append(w.clusterFiles, f)
}

// startApplication runs a client with an old cluster file. access.md: "a client follows the replacement of all nodes,
// if it connects between the replacements". It must not trust other machines at the same addresses.
func (w *world) startApplication() {
	need(w.clients["app"] != nil)
	f := pick(w, w.clusterFiles)
	w.settle()
	w.say("app starts with %v", f)
	if !slices.ContainsFunc(f.members, func(m *member) bool { return slices.Contains(w.members, m) }) {
		_, err := w.runApplication(f)
		clientsFollow.require(err != nil, "app trusts a node that no member of %v has named", f)
		w.handOutClusterFile()
		return
	}
	clientsFollow.eventually(func() string {
		pins, err := w.runApplication(f)
		if err != nil {
			return err.Error()
		}
		known := slices.Concat(pins.Cluster.Members, pins.Unconfirmed)
		for _, m := range w.members {
			key := m.Fingerprint().String()
			if !slices.ContainsFunc(known, func(e api.Endpoint) bool { return e.Fingerprint == key }) {
				return fmt.Sprintf("app starts without knowing %v", m)
			}
		}
		return ""
	})
	f.members = slices.Clone(w.members)
}

// runApplication makes one request. It returns the members that the client knew at its start.
func (w *world) runApplication(f *clusterFile) (client.Pins, error) {
	file, err := client.ReadClusterFile(f.path)
	clientsFollow.require(err == nil, "%v", err)
	config := file.Config(w.people["app"].Key)
	config.File, config.Dial = f.path, w.cluster.Network.Host("127.0.1.1").Dial
	c, err := client.New(config)
	clientsFollow.require(err == nil, "%v", err)
	defer c.Close()
	pins := c.Pins()
	_, err = c.Do(w.ctx(), api.KeyList, api.KeyListQuery{}, new(api.Keys))
	return pins, err
}
