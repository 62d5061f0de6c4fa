package kms

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// version is a version of the key. A cluster that was restored from a backup may use a number
// again, for a version that cannot decrypt what the former one encrypted. The time of
// creation tells them apart.
type version struct {
	Number    uint32    `json:"version"`
	CreatedAt time.Time `json:"created_at"`
}

// stateFormat is the number of the state file's format.
const stateFormat = 1

// state is the content of the state file.
type state struct {
	Format int    `json:"format"`
	Key    string `json:"key"`
	version
}

// stillIn returns an error if a version that was used before cannot be used any more.
func (v version) stillIn(key api.Key) error {
	if v.Number == 0 {
		return nil
	}
	ref := agent.Ref(key.Name, v.Number)
	now, usable := agent.Version(key, v.Number)
	switch {
	case now.Number == 0:
		return refuse(failedPrecondition, "%s is not known to the custodian that answers: its state may be old; %s",
			ref, ifRestored(rotateBeyond, v.Number))
	case !now.CreatedAt.Equal(v.CreatedAt):
		return refuse(failedPrecondition, "%s is another key than before; %s", ref, ifRestored(rotateBeyond, v.Number))
	case !usable:
		return refuse(failedPrecondition, "%s is %s: %s", ref, now.State, ifDisabled)
	}
	return nil
}

// These texts have Kubernetes' half of a repair. kube-apiserver keeps seeds in its memory for a day, and
// encrypts a secret anew only when it is written.
const (
	rotateBeyond = "use nodectl key rotate until there is a version beyond %d"
	ifDisabled   = "use nodectl key enable, after nodectl key undelete if it is deleted, and do not restart kube-apiserver before that; " +
		"to give up a version, use nodectl key rotate and write all secrets again first"
)

func ifRestored(repair string, version uint32) string {
	return "if the cluster was restored from an older backup, do not restart kube-apiserver, whose memory has the only copy of its seeds: " +
		fmt.Sprintf(repair, version) + ", and write all secrets again at once"
}

// unreadable adds to the error of a decryption what an operator of Kubernetes can do.
func unreadable(err error) error {
	var said *api.Error
	if !errors.As(err, &said) {
		return err
	}
	r := explain(err)
	switch said.Code {
	case api.CodeWrongState:
		r.text += "; secrets still need this version: " + ifDisabled
	case api.CodeNotFound, api.CodeDecryption:
		r.text += "; if the cluster was restored from an older backup, restart no kube-apiserver: one that still reads this secret must write it again at once"
	}
	return r
}

// restore reads the last version from the state file. It ignores a file for another key.
func (p *plugin) restore() error {
	if p.config.State == "" {
		return nil
	}
	content, err := os.ReadFile(p.config.State)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var kept state
	if err == nil {
		err = json.Unmarshal(content, &kept)
	}
	if err == nil && kept.Format != stateFormat {
		err = fmt.Errorf("format %d, this program reads %d", kept.Format, stateFormat)
	}
	if err != nil {
		return fmt.Errorf("kms: state in %s: %w", p.config.State, err)
	}
	if kept.Key == p.config.Key {
		p.named = kept.version
	}
	return nil
}

func (p *plugin) keep(v version) error {
	if p.config.State == "" {
		return nil
	}
	content, err := json.Marshal(state{stateFormat, p.config.Key, v})
	if err == nil {
		err = secret.WriteFile(p.config.State, append(content, '\n'))
	}
	if err != nil {
		return refuse(unavailable, "%s is not used yet, because the plugin cannot store its number: %v", agent.Ref(p.config.Key, v.Number), err)
	}
	return nil
}
