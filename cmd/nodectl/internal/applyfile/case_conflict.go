package applyfile

import "strings"

// checkCaseConflicts returns an error if the name of a key or rule differs only in case from another name in the file
// or in cluster.Keys. The cluster would also reject the name, but only after part of the plan had been executed.
func (f *File) checkCaseConflicts(cluster *Cluster) (err error) {
	spellings := map[string]string{}
	for _, key := range cluster.Keys {
		spellings[strings.ToLower(key.Name)] = key.Name
	}
	add := func(at Place, name string) {
		if other, ok := spellings[strings.ToLower(name)]; ok && other != name && err == nil {
			err = at.Errorf("differs only in case from %s: use one spelling", other)
		}
		spellings[strings.ToLower(name)] = name
	}
	for _, key := range f.Keys {
		add(key.Place, key.Name)
	}
	for _, rule := range f.Rules {
		if rule.Approvals > 0 {
			add(rule.Place, rule.Key)
		}
	}
	return err
}
