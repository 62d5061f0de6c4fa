package applycmd

import "strings"

// checkCaseConflicts returns an error if the name of a key or rule differs only in case from another name in the file
// or in cluster.Keys. The cluster would also reject the name, but only after part of the plan had been executed.
func (f *File) checkCaseConflicts(cluster *Cluster) error {
	spellings := map[string]string{} // indexed by the name in lower case
	for _, key := range cluster.Keys {
		spellings[strings.ToLower(key.Name)] = key.Name
	}
	addSpelling := func(at Place, name string) error {
		if other, ok := spellings[strings.ToLower(name)]; ok && other != name {
			return at.Errorf("differs only in case from %s: use the same spelling or a different name", other)
		}
		spellings[strings.ToLower(name)] = name
		return nil
	}
	for _, key := range f.Keys {
		if err := addSpelling(key.Place, key.Name); err != nil {
			return err
		}
	}
	for _, rule := range f.Rules {
		if !rule.isRemoval() {
			if err := addSpelling(rule.Place, rule.Key); err != nil {
				return err
			}
		}
	}
	return nil
}
