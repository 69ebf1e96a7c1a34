# The program itself knows what may come next.

function __PROGRAM_words
    set -l program (string replace -r '^~' $HOME -- (commandline -cpo)[1])
    command $program __words fish (commandline -cp | string collect) 2>/dev/null
end
complete -c PROGRAM -f -a '(__PROGRAM_words)'
