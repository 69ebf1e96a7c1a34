# The program itself knows what may come next.

Register-ArgumentCompleter -Native -CommandName 'PROGRAM' -ScriptBlock {
    param($word, $line, $cursor)
    $length = $cursor - $line.Extent.StartOffset
    $typed = $line.ToString().PadRight($length).Substring(0, $length)
    & PROGRAM __words powershell $typed 2>$null | ForEach-Object {
        $choice, $about = $_ -split "`t", 2
        if (-not $about) { $about = $choice }
        [System.Management.Automation.CompletionResult]::new($choice, $choice, 'ParameterValue', $about)
    }
}
