package backup

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// OpenNewestFile opens the backup with the highest position among those that this node has written, or returns nil if
// there is none. It reads only the headers, and also works on a held node. The caller must close the file.
//
// If an error is returned together with a file, another file that may be newer is unreadable.
func (b *Manager) OpenNewestFile() (newest *os.File, newerErr error) {
	entries, err := os.ReadDir(b.schedule.Dir) // sorted by name, and so by time
	if b.schedule.Dir == "" || errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var newestName string
	var newestHeader fsm.BackupStatement
	for _, entry := range entries {
		name := entry.Name()
		if !entry.Type().IsRegular() || !strings.HasSuffix(name, ".backup") {
			continue
		}
		header, own := b.readOwnHeader(name)
		isUnreadable := header == fsm.BackupStatement{}
		order := cmp.Or(cmp.Compare(header.Incarnation, newestHeader.Incarnation),
			cmp.Compare(header.Index, newestHeader.Index))
		switch {
		case isUnreadable && strings.HasPrefix(name, b.fileNamePrefix(b.node.Name())):
			newerErr = fmt.Errorf("the backup %s is damaged or unreadable", b.path(name))
		case own && order >= 0:
			newestName, newestHeader, newerErr = name, header, nil
		}
	}
	if newestName == "" {
		return nil, newerErr
	}
	newest, err = os.Open(b.path(newestName))
	return newest, errors.Join(err, newerErr)
}
