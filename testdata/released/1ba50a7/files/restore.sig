{
  "operator": "d6267a8b0d7d39a9188cbbb9401615ff78e8fdbd023bf1acc8b2c4ac55c1ab0f",
  "signature": "+MFMZe/UVGqhyjA7gW9LyDzgA1lTmQh0FtJvTAiWv5a87cADyWrf3hH2Cber2Gb2llDI987mKUi1V/VIux2iDg=="
}
