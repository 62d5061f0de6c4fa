package main

import (
	"os"
	"path/filepath"

	"github.com/goreleaser/nfpm/v2"
)

// addScripts writes the installation and removal scripts for format to dir, and adds them to info. Each script starts
// with a copy of the common shell functions and those of its format, because it may run while none of the package's
// files is installed.
func addScripts(info *nfpm.Info, format, dir string) error {
	// scripts maps the name of each script to the field of info that receives its path.
	scripts := map[string]*string{
		"postinst": &info.Scripts.PostInstall, "prerm": &info.Scripts.PreRemove, "postrm": &info.Scripts.PostRemove,
	}
	if format == "rpm" {
		scripts = map[string]*string{
			"post": &info.Scripts.PostInstall, "preun": &info.Scripts.PreRemove, "postun": &info.Scripts.PostRemove,
			"posttrans": &info.RPM.Scripts.PostTrans,
		}
	}
	for name, path := range scripts {
		var script []byte
		for _, part := range []string{"functions", format, name} {
			content, err := os.ReadFile(filepath.Join("scripts", part+".sh"))
			if err != nil {
				return err
			}
			script = append(append(script, content...), '\n')
		}
		*path = filepath.Join(dir, name)
		if err := os.WriteFile(*path, script, 0o600); err != nil {
			return err
		}
	}
	return nil
}
