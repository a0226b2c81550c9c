package start

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

// Two settings lack one of the three forms.
const (
	settingsFlag = "settings" // names the file, so it is not a key
	tokenFlag    = "token"    // is a secret, so it is refused on the command line
)

const variablePrefix = "CAIRN_"

// assignment is the value that a variable or a key gives to a flag.
type assignment struct {
	flag     *pflag.Flag
	values   []string // as if the flag were repeated for each
	source   string   // "variable CAIRN_JOIN" or "node.yaml:3: key join"
	variable string   // the variable's name, or "" if the value comes from the file
}

// splitValue converts the text of a variable or key to arguments of a flag. The elements of a list are separated by
// line breaks or commas. The flag cannot split them itself, because it keeps spaces and reads only the first line.
func splitValue(f *pflag.Flag, text string) (arguments []string) {
	if !isList(f) {
		return []string{text}
	}
	isSeparator := func(r rune) bool { return r == '\n' || r == ',' && !elementsHaveCommas(f) }
	for element := range strings.FieldsFuncSeq(text, isSeparator) {
		element = strings.TrimSpace(element)
		if element != "" {
			arguments = append(arguments, element)
		}
	}
	return arguments
}

func isSetting(f *pflag.Flag) bool { return f.Name != "help" }

// VariableName returns the environment variable that sets a flag of cairn start.
func VariableName(f *pflag.Flag) string {
	return variablePrefix + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}

func isList(f *pflag.Flag) bool {
	_, isSlice := f.Value.(pflag.SliceValue)
	return isSlice || f.Value.Type() == "stringToString"
}

func elementsHaveCommas(f *pflag.Flag) bool { return f.Value.Type() == "stringArray" }

// WantedValue describes the valid values of a flag.
func WantedValue(f *pflag.Flag) string {
	switch f.Value.Type() {
	case "bool":
		return "true or false"
	case "int", "int64":
		return "an integer"
	case "float64":
		return "a number"
	case "duration":
		return "a duration such as 250ms or 10m"
	}
	placeholder, _ := pflag.UnquoteUsage(f)
	placeholder = strings.TrimSuffix(placeholder, ",...")
	if isList(f) {
		return "a list of strings (" + placeholder + ")"
	}
	return "a string (" + placeholder + ")"
}

// nearest returns the candidate with the smallest Levenshtein distance from word.
func nearest(word string, candidates []string) string {
	distance := func(candidate string) int {
		row := make([]int, len(candidate)+1) // row[j] is the distance between word[:i] and candidate[:j]
		for j := range row {
			row[j] = j
		}
		for i := range len(word) {
			substitution := row[0]
			row[0]++
			for j := range len(candidate) {
				if word[i] != candidate[j] {
					substitution++
				}
				substitution, row[j+1] = row[j+1], min(substitution, row[j]+1, row[j+1]+1)
			}
		}
		return row[len(candidate)]
	}
	return slices.MinFunc(candidates, func(a, b string) int { return distance(a) - distance(b) })
}
