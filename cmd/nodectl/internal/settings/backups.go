package settings

import (
	"path/filepath"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// Backups holds the unparsed settings backup-dir, backup-every and backup-keep.
type Backups struct{ Dir, Every, Keep string }

// Parse validates the settings, and returns the interval between backups and the number of backups to retain.
// A result is 0 if its setting is unset, which selects the default.
func (b Backups) Parse() (interval time.Duration, keep int, err error) {
	if b.Dir == "" && b != (Backups{}) {
		return 0, 0, usage.Errorf("backup-every and backup-keep require backup-dir, which enables backups")
	}
	if b.Dir != "" && !filepath.IsAbs(b.Dir) {
		return 0, 0, usage.Errorf("backup-dir %.80q must be an absolute path", b.Dir)
	}
	if b.Every != "" {
		if interval, err = usage.ParseDuration(b.Every); err != nil {
			return 0, 0, usage.Errorf("backup-every %.40q: %v", b.Every, err)
		}
		if interval < time.Second {
			return 0, 0, usage.Errorf("backup-every %.40q must be at least 1s", b.Every)
		}
	}
	if b.Keep != "" {
		if keep, err = strconv.Atoi(b.Keep); err != nil || keep < 1 {
			return 0, 0, usage.Errorf("backup-keep %.40q must be a whole number, 1 or more", b.Keep)
		}
	}
	return interval, keep, nil
}
