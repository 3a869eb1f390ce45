package judge

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// corrections match the differences from one release that are allowed.
type corrections []*regexp.Regexp

// everyRelease is the heading, in place of a commit, of the differences that are allowed from all releases.
const everyRelease = "every release"

var commitID = regexp.MustCompile(`^[0-9a-f]{7,40}$`)

// parseCorrections returns the lines that the text of api/corrected.txt has below a release, which is given by its full hash.
func parseCorrections(text, release string) (corrections, error) {
	var list corrections
	section := ""
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		switch difference, wrong, _ := strings.Cut(line, "  #"); {
		case line == "" || line[0] == '#':
		case commitID.MatchString(line) || line == everyRelease:
			section = line
		case section == "":
			return nil, fmt.Errorf("%q belongs to no release: put the release's commit on a line above it", line)
		case strings.TrimSpace(wrong) == "":
			return nil, fmt.Errorf("%q has no reason: add two blanks, # and the wrong result that it corrects", line)
		case strings.HasPrefix(release, section) || section == everyRelease:
			pattern := strings.ReplaceAll(regexp.QuoteMeta(strings.TrimSpace(difference)), `\*`, ".*")
			list = append(list, regexp.MustCompile("^"+pattern+"$"))
		}
	}
	return list, nil
}

func (c corrections) allow(difference string) bool {
	return slices.ContainsFunc(c, func(re *regexp.Regexp) bool { return re.MatchString(difference) })
}
